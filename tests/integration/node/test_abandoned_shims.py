"""Shims that keep running in a data directory that a restore has replaced."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.integration.conftest import ONE_GPU, DaemonMaker
from tests.integration.daemon import Daemon, end_process, is_alive, wait_for
from tests.integration.programs import serve

pytestmark = pytest.mark.full


@pytest.fixture
def old_pids() -> Iterator[set[int]]:
    """Provide a set of pids to end after the test, because a Daemon finds only those of its current directory."""
    pids: set[int] = set()
    yield pids
    for pid in filter(is_alive, pids):
        end_process(pid)


def serve_and_back_up(daemon: Daemon, old_pids: set[int]) -> tuple[str, Path]:
    job = daemon.submit(serve(), name="web", gpus=1)
    daemon.wait_ready(job)
    old_pids |= daemon.all_on_host()
    backup = daemon.home / "backup.json"
    assert daemon.cli("cluster", "backup", str(backup)).returncode == 0
    return job, backup


def restore(daemon: Daemon, backup: Path) -> None:
    done = daemon.cli("cluster", "restore", str(backup), "--name", daemon.name)
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("place", ["same", "other"])
def test_a_restore_on_the_same_host_ends_the_old_shims(
    make_daemon: DaemonMaker, old_pids: set[int], place: str
) -> None:
    daemon = make_daemon(config=ONE_GPU).start()
    job, backup = serve_and_back_up(daemon, old_pids)
    daemon.stop()
    if place == "same":
        daemon.data_dir.rename(daemon.home / "aside")
    else:
        daemon.place(daemon.home / "other")
    restore(daemon, backup)
    daemon.start()
    wait_for(lambda: not any(map(is_alive, old_pids)))
    daemon.wait_ready(job)
    daemon.wait_in_order()


def test_shims_of_a_running_daemon_are_left_alone_and_audited_once_it_stops(
    make_daemon: DaemonMaker, old_pids: set[int]
) -> None:
    original = make_daemon(config=ONE_GPU).start()
    job, backup = serve_and_back_up(original, old_pids)
    restored = Daemon(original.home / "restored", config=ONE_GPU)
    try:
        restore(restored, backup)
        restored.start()
        restored.wait_ready(job)  # in a shared cgroup, this start killed the original's run
        assert all(map(is_alive, old_pids))
        assert "abandoned_shim" not in {each["kind"] for each in restored.differences()}
        original.stop()
        [found] = [each for each in restored.differences() if each["kind"] == "abandoned_shim"]
        assert set(found["pids"]) == original.shims_on_host()
    finally:
        restored.end()


def test_the_hint_for_a_damaged_log_leads_to_a_restore(make_daemon: DaemonMaker, old_pids: set[int]) -> None:
    daemon = make_daemon(config=ONE_GPU).start()
    job, backup = serve_and_back_up(daemon, old_pids)
    daemon.stop()
    (daemon.data_dir / "log.db").write_bytes(b"not a database" * 1000)
    assert daemon.spawn().wait(60) != 0
    assert "gpulayer cluster restore" in daemon.log_tail()
    shutil.move(daemon.data_dir, daemon.home / "damaged")
    restore(daemon, backup)
    daemon.start().wait_ready(job)
