"""Show the lines that a terminal gets in place of the daemon's log records."""

import os

from gpulayer.model.locations import default_data_dir
from gpulayer.node.terminal_summary import summarize
from tests.core.case_texts import check_cases


def test_only_a_few_records_reach_the_terminal(snapshot):
    usual = str(default_data_dir(os.environ, os.getuid()))
    records = {
        "joined": {"event": "join.joined", "cluster": "c-1"},
        "waiting": {"event": "duplicate.undecided", "reason": "a clone may run"},
        "ready": {"event": "daemon.ready", "node": "gpu1", "data_dir": usual},
        "ready elsewhere": {"event": "daemon.ready", "node": "gpu1", "data_dir": "/srv/my data"},
        "stopping": {"event": "daemon.stopping", "replicas_left_running": 0},
        "stopping with replicas": {"event": "daemon.stopping", "replicas_left_running": 2, "hint": "they keep running"},
        "stopped": {"event": "daemon.stopped"},
    }
    check_cases(snapshot, {name: summarize(record) for name, record in records.items()})
