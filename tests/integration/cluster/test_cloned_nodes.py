"""Data directories cloned with their host, so that two daemons claim to be the same node."""

from pathlib import Path

import pytest

from tests.integration.conftest import DaemonMaker
from tests.integration.daemon import Daemon, standing_still, wait_for
from tests.integration.programs import serve
from tests.own_ports import free_port

pytestmark = pytest.mark.full


@pytest.fixture
def pair(make_daemon: DaemonMaker) -> tuple[Daemon, Daemon]:
    """Provide n1, which holds the log, and n2, which joined it."""
    first = make_daemon(name="n1", peer_port=free_port()).start()
    made = first.call("POST", "/v1/join-tokens", {"uses": 1, "lasts_seconds": 600, "advertise": "127.0.0.1"})
    second = make_daemon(name="n2").start("--join", made["seed"], "--token", made["token"])
    see_each_other(first, second)
    return first, second


def see_each_other(*daemons: Daemon) -> None:
    names = {daemon.name for daemon in daemons}

    def all_alive() -> bool:
        return all(
            {node["name"] for node in daemon.call("GET", "/v1/nodes") if node["state"] == "alive"} == names
            for daemon in daemons
        )

    wait_for(all_alive, what=lambda: [daemon.call("GET", "/v1/nodes") for daemon in daemons])


@pytest.mark.parametrize("which", [0, 1], ids=["voter", "follower"])
def test_the_copy_of_a_node_that_runs_ends_before_it_does_anything(
    make_daemon: DaemonMaker, pair: tuple[Daemon, Daemon], tmp_path: Path, which: int
) -> None:
    original = pair[which]
    job = pair[0].submit(serve(), spread="any", replicas=2)
    pair[0].wait_ready(job)
    runs = original.runs_on_host()
    copy = make_daemon(name="copy")
    copy.place(original.clone_data_dir(tmp_path / "image"))
    # The cluster knows the clone under the original's name.
    copy.name = original.name

    assert copy.spawn().wait(60) == 5
    said = copy.log_tail()
    assert "is a clone" in said
    assert "--abandon-state" in said
    assert copy.runs_on_host() == set()
    assert original.runs_on_host() == runs
    see_each_other(*pair)
    assert pair[0].job(job)["ready"] == 2


def test_a_copy_is_not_let_in_because_its_original_stands_still_just_then(
    make_daemon: DaemonMaker, pair: tuple[Daemon, Daemon], tmp_path: Path
) -> None:
    """A short silence must not count as the original's death, or the clone would take over and rerun its replicas."""
    first, original = pair
    copy = make_daemon(name="copy")
    copy.place(original.clone_data_dir(tmp_path / "image"))
    copy.name = original.name
    with standing_still({original.pid}):
        process = copy.spawn()
        wait_for(lambda: "duplicate.undecided" in copy.log_tail() or "daemon.ready" in copy.log_tail())
        assert "duplicate.undecided" in copy.log_tail()
    assert process.wait(60) == 5
    assert "is a clone" in copy.log_tail()
    see_each_other(first, original)


def test_a_node_that_was_killed_comes_back_at_another_address(pair: tuple[Daemon, Daemon]) -> None:
    """Nothing responds at the previous port, so the node is accepted as a restart and not as a clone."""
    first, second = pair
    second.kill9()
    second.start()
    see_each_other(first, second)


def test_a_node_whose_peers_are_all_away_goes_on_alone(pair: tuple[Daemon, Daemon]) -> None:
    first, second = pair
    job = first.submit(serve(), spread="any", replicas=2)
    first.wait_ready(job)
    runs = second.runs_on_host()
    first.kill9()
    second.kill9()
    second.start()
    assert second.runs_on_host() == runs
    first.start()
    see_each_other(first, second)
