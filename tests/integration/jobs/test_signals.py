"""On a signal the daemon exits cleanly, logs why, and leaves its replicas running."""

import signal
import sys
from pathlib import Path

import pytest

from tests.integration.conftest import DaemonMaker
from tests.integration.daemon import GPULAYER, is_alive, wait_for
from tests.integration.programs import serve, sh
from tests.suite import gate_runs_only


@pytest.mark.parametrize("number", gate_runs_only([signal.SIGTERM, signal.SIGINT, signal.SIGHUP], signal.SIGTERM))
def test_a_signal_ends_the_daemon_well_and_leaves_the_replicas(
    make_daemon: DaemonMaker, number: signal.Signals
) -> None:
    """SIGHUP means that the terminal closed, and must not kill the daemon silently."""
    daemon = make_daemon()
    daemon.start()
    job = daemon.submit(serve())
    daemon.wait_ready(job)
    pid = daemon.replica(job)["pid"]
    assert daemon.process is not None
    daemon.process.send_signal(number)
    assert daemon.process.wait(60) == 0
    assert is_alive(pid)
    assert number.name in daemon.log_tail()
    daemon.start()
    wait_for(lambda: daemon.replica(job)["state"] == "ready", what=lambda: daemon.replica(job))
    assert daemon.replica(job)["pid"] == pid


@pytest.mark.full
def test_with_stop_replicas_the_daemon_stops_them_before_it_exits(make_daemon: DaemonMaker) -> None:
    daemon = make_daemon()
    daemon.start("--stop-replicas")
    service = daemon.submit(serve())
    batch = daemon.batch(sh("trap 'echo stopped; exit' TERM; echo started; sleep 600 & wait"))
    daemon.wait_ready(service)
    wait_for(lambda: "started" in daemon.output(batch))
    assert daemon.stop() == 0
    assert not daemon.runs_on_host()
    daemon.start()
    daemon.wait_ready(service)
    assert daemon.wait_ended(batch)["reason"]["code"] == "interrupted"
    assert "stopped" in daemon.output(batch)


@pytest.mark.full
def test_under_nohup_the_end_of_the_terminal_is_ignored(make_daemon: DaemonMaker) -> None:
    daemon = make_daemon(command=("nohup", *GPULAYER))
    daemon.start()
    status = dict(
        line.split(":\t", 1) for line in Path(f"/proc/{daemon.pid}/status").read_text().splitlines() if ":\t" in line
    )
    assert int(status["SigIgn"], 16) & 1 << (signal.SIGHUP - 1)
    daemon.stop()


@pytest.mark.full
def test_a_daemon_started_without_descriptors_and_with_blocked_signals_serves_and_ends(
    make_daemon: DaemonMaker, tmp_path: Path
) -> None:
    """The first file that the daemon opens must not become stderr, or SIGTERM would hang."""
    starter = (
        "import os, signal, sys\n"
        "signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())\n"
        "for descriptor in range(3): os.close(descriptor)\n"
        "os.execv(sys.executable, [sys.executable, '-m', 'gpulayer', *sys.argv[1:]])\n"
    )
    daemon = make_daemon(command=(sys.executable, "-c", starter))
    daemon.start()
    job = daemon.submit(serve())
    daemon.wait_ready(job)
    daemon.cancel(job)
    daemon.wait_ended(job)
    assert daemon.stop() == 0
