"""Fixtures: a running daemon with two declared GPUs, and factories for other daemons and clusters."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.fakes.nvml import locks_of_fakes  # noqa: F401
from tests.integration.daemon import ENDED, Daemon
from tests.integration.local_cluster import Hosts

TWO_GPUS = """
[[accelerators]]
kind = "cuda"
model = "H100"
memory = "80GiB"
uuid = "GPU-a"

[[accelerators]]
kind = "cuda"
model = "H100"
memory = "80GiB"
uuid = "GPU-b"
"""
ONE_GPU = """
[[accelerators]]
kind = "cuda"
model = "A10"
memory = "24GiB"
uuid = "GPU-a"
"""

DaemonMaker = Callable[..., Daemon]


@pytest.fixture
def make_daemon(tmp_path: Path) -> Iterator[DaemonMaker]:
    """Provide a factory of unstarted daemons, each in its own directory. Teardown ends them and their replicas."""
    made: list[Daemon] = []

    def make(**options: Any) -> Daemon:
        name = options.setdefault("name", f"n{len(made) + 1}")
        daemon = Daemon(tmp_path / name, **options)
        made.append(daemon)
        return daemon

    yield make
    problems = []
    # The first daemon holds the log of those that joined it, so it must leave last.
    for daemon in reversed(made):
        try:
            daemon.end()
        except AssertionError as problem:
            problems.append(str(problem))
    assert not problems, "\n".join(problems)


@pytest.fixture(scope="module")
def daemon_of_module(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemon]:
    """Start the daemon that the tests marked `shared_daemon` in one file use."""
    shared = Daemon(tmp_path_factory.mktemp("shared"), config=TWO_GPUS)
    try:
        yield shared.start()
    finally:
        shared.end()


@pytest.fixture
def daemon(request: pytest.FixtureRequest, make_daemon: DaemonMaker) -> Iterator[Daemon]:
    """Provide a running daemon with two declared GPUs and no live jobs.

    Mark a test `shared_daemon` to reuse a daemon if the test neither stops the daemon nor
    depends on an empty job history.
    """
    if request.node.get_closest_marker("shared_daemon") is None:
        yield make_daemon(config=TWO_GPUS).start()
        return
    shared = request.getfixturevalue("daemon_of_module")
    yield shared
    cancel_live_jobs(shared)


def cancel_live_jobs(daemon: Daemon) -> None:
    """Cancel every job that has not ended, and wait until its processes are gone."""
    jobs = daemon.call("GET", "/v1/jobs?state=all&limit=1000")["jobs"]
    live = [job["id"] for job in jobs if job["state"] not in ENDED]
    for job in live:
        # 409: the job ended in the meantime.
        assert daemon.request("POST", f"/v1/jobs/{job}/cancel")[0] in (202, 409)
    for job in live:
        daemon.wait_ended(job)
    daemon.wait_nothing_left()


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Callable[[int], Hosts]]:
    made: list[Hosts] = []

    def start(count: int) -> Hosts:
        made.append(Hosts(tmp_path, count))
        return made[-1].start()

    yield start
    for each in made:
        each.end()
