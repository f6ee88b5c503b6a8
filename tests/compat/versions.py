"""Observe the versions and feature levels of a mixed cluster."""

from tests.integration.daemon import Daemon, wait_for
from tests.integration.local_cluster import Hosts


def level_of(daemon: Daemon) -> int:
    return int(daemon.by_leader()["feature_level"])


def wait_until_seen(hosts: Hosts) -> None:
    """Wait until every running daemon has the current record of every other running daemon."""
    running = [daemon for daemon in hosts.all if daemon.is_running]

    def view_of(daemon: Daemon) -> dict[str, int]:
        nodes = daemon.call("GET", "/v1/nodes")
        return {
            node["name"]: node["epoch"] for node in nodes if (node["state"], node["record"]) == ("alive", "current")
        }

    epochs = {daemon.name: int((daemon.data_dir / "epoch").read_text()) for daemon in running}
    wait_for(lambda: all(view_of(daemon) == epochs for daemon in running), what=lambda: [*map(view_of, running)])
