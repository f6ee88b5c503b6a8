"""What `gpulayer up` shows on a terminal in place of the log's records of the level info."""

import os
import shlex

from structlog.typing import EventDict

from gpulayer.model.locations import default_data_dir
from gpulayer.model.units import counted


def summarize(record: EventDict) -> list[str]:
    """Return the lines that replace a record. Most records have none."""
    match record["event"]:
        case "join.joined":
            return [f"Joined the cluster {record['cluster']}."]
        case "duplicate.undecided":
            return [f"Waiting to start: {record['reason']}"]
        case "daemon.ready":
            return _greeting(record["node"], record["data_dir"])
        case "daemon.stopping" if record["replicas_left_running"]:
            replicas = counted(record["replicas_left_running"], "replica")
            return [f"Stopping the daemon, but not its {replicas}.", f"note: {record['hint']}"]
        case "daemon.stopped":
            return ["The daemon has stopped."]
        case _:
            return []


def _greeting(node: str, data_dir: str) -> list[str]:
    lines = [f"The daemon of {node} is ready. While it runs, start a script or serve a model:"]
    if os.path.realpath(data_dir) != os.path.realpath(default_data_dir(os.environ, os.getuid())):
        lines.append(f"  export GPULAYER_DATA_DIR={shlex.quote(data_dir)}")
    lines.append("  gpulayer run python train.py")
    lines.append("  gpulayer serve HuggingFaceTB/SmolLM2-135M-Instruct")
    return lines
