"""Three daemons of release 0.1.0 are upgraded one at a time, and the feature level follows."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

import gpulayer
from gpulayer.model.state.features import SUPPORTED_LEVEL
from tests.compat.release import Release, upgrade
from tests.compat.versions import VERSION, level_of, wait_until_seen
from tests.integration.conftest import DaemonMaker
from tests.integration.daemon import SECONDS_MAX, Answered, Daemon, get, wait_for
from tests.integration.local_cluster import Hosts, add, jobs_of, once_led, wait_for_copy
from tests.integration.programs import serve

# The release ignores the test timing, and all members of a cluster must use the same.
pytestmark = [pytest.mark.full, pytest.mark.production_timing, pytest.mark.parametrize("version", [VERSION])]

CHECKED = {"kind": "service", "name": "checked", "command": serve(), "check": {"path": "/health"}}
LOAD_PAUSE_SECONDS = 0.02


@contextmanager
def load_on(endpoints: list[str]) -> Iterator[None]:
    """Send requests to every endpoint until the block ends. Fail if one fails or another process answers."""
    pids = {endpoint: get(endpoint, "/pid", SECONDS_MAX) for endpoint in endpoints}
    done = threading.Event()

    def send() -> int:
        rounds = 0
        while not done.wait(LOAD_PAUSE_SECONDS):
            assert {endpoint: get(endpoint, "/pid", SECONDS_MAX) for endpoint in endpoints} == pids
            rounds += 1
        return rounds

    with ThreadPoolExecutor(1) as pool:
        sent = pool.submit(send)
        try:
            yield
        finally:
            done.set()
        assert sent.result() > 0


def assert_refused(daemon: Daemon, behind: str) -> None:
    """Assert that a submit, a dry run and an update that need level 1 are refused, naming exactly these nodes."""
    requests = [
        ("/v1/jobs", CHECKED),
        ("/v1/jobs?dry_run=true", CHECKED),
        ("/v1/jobs/web/update", {"changes": {"check": CHECKED["check"]}}),
    ]
    for path, body in requests:
        with pytest.raises(Answered) as refused:
            once_led(lambda path=path, body=body: daemon.call("POST", path, body))
        assert (refused.value.status, refused.value.code) == (409, "feature_level_too_low"), refused.value
        assert "health checks" in refused.value.message
        assert f"Nodes to upgrade or remove: {behind}" in refused.value.message
        assert refused.value.message.count("(") == behind.count("(")


def test_a_rolling_upgrade_under_load(release: Release, old_cluster: Hosts, make_daemon: DaemonMaker) -> None:
    hosts = old_cluster
    leader = hosts.leader()
    first, second = (daemon for daemon in hosts.all if daemon is not leader)
    jobs = {once_led(lambda: leader.submit(serve(), name="web", replicas=3, spread="node"))}
    endpoints = leader.wait_ready("web")
    assert all(release.runs_shims_of(daemon) for daemon in hosts.all)

    with load_on(endpoints):
        # The leader goes second, so that new followers meet an old leader, and an old follower meets a new one.
        for upgraded, behind in [(first, [leader, second]), (leader, [second])]:
            upgrade(upgraded)
            jobs |= {add(daemon, f"after-{upgraded.name}-at-{daemon.name}") for daemon in hosts.all}
            wait_until_seen(hosts)
            assert level_of(upgraded) == 0
            assert_refused(upgraded, ", ".join(sorted(f"{daemon.name} ({VERSION})" for daemon in behind)))
        with pytest.raises(Answered, match="keeps no history"):
            first.call("GET", f"/v1/nodes/{second.name}/series")
        if hosts.leader() is not second:
            assert first.call("GET", "/v1/jobs/web/series")["missing"] == [second.name]
        assert f"version {VERSION} (supports level 0): {second.name}" in first.cli("cluster", "status").stdout
        refused = first.cli("submit", "--service", "--check", "/health", "--", *serve())
        assert refused.returncode == 5
        assert second.name in refused.stderr

        upgrade(second)
        wait_for(lambda: level_of(second) == SUPPORTED_LEVEL, what=hosts.status)
        jobs.add(once_led(lambda: second.call("POST", "/v1/jobs", CHECKED, headers={"Idempotency-Key": "k"}))["id"])
        second.wait_ready("checked")

    assert second.wait_ready("web") == endpoints
    assert jobs_of(first) == jobs
    for daemon in hosts.all:
        wait_for_copy(daemon, jobs)
    assert first.cli("node", "list").stdout.count(f"{gpulayer.__version__}/{SUPPORTED_LEVEL}") == 3

    # The release can neither join nor restart on a member's data directory.
    token = once_led(lambda: first.call("POST", "/v1/join-tokens", {"advertise": "127.0.0.1"}))["token"]
    joiner = make_daemon(name="late", command=release.command)
    joining = joiner.spawn("--join", f"127.0.0.1:{first.peer_port}", env={"GPULAYER_JOIN_TOKEN": token})
    assert joining.wait(SECONDS_MAX) == 5
    assert "the gpulayer on late supports only level 0" in " ".join(joiner.log_tail().split())
    assert hosts.status()["nodes"] == 3

    assert second.stop() == 0
    log, runs = second.log_on_disk(), second.runs_on_host()
    second.command = list(release.command)
    assert second.spawn().wait(SECONDS_MAX) == 1
    assert runs
    assert second.runs_on_host() == runs
    assert "was written by a newer gpulayer" in " ".join(second.log_tail(5).split())
    assert second.log_on_disk() == log


def test_a_node_that_is_down_holds_the_level_back_and_can_be_downgraded(release: Release, old_cluster: Hosts) -> None:
    hosts = old_cluster
    n1, n2, n3 = hosts.all
    jobs = {once_led(lambda: n1.submit(serve(), name="web"))}
    upgrade(n3)
    upgrade(n1)
    wait_until_seen(hosts)
    assert n3.stop() == 0
    wait_until_seen(hosts)
    upgrade(n2)
    wait_until_seen(hosts)

    # All three have reported support for level 1 by now, but n3 comes back as the release.
    with pytest.raises(Answered, match=r"Nodes to upgrade or remove: n3 \([^)]*\)'"):
        once_led(lambda: n1.call("POST", "/v1/jobs", CHECKED))
    release.start(n3)
    jobs.add(add(n3, "after-the-downgrade"))
    wait_for_copy(n3, jobs)
    wait_until_seen(hosts)
    assert_refused(n1, f"n3 ({VERSION})")

    # A removed node does not count.
    assert n3.stop() == 0
    wait_for(lambda: n1.request("POST", "/v1/nodes/n3/remove", {"abandon_replicas": True})[0] < 400)
    wait_for(lambda: level_of(n1) == SUPPORTED_LEVEL, what=hosts.status)


def test_peers_refuse_a_member_whose_disk_was_rolled_back_to_the_release(release: Release, old_cluster: Hosts) -> None:
    hosts = old_cluster
    n1, _, n3 = hosts.all
    unpinned = (n3.data_dir / "node.json").read_bytes()
    assert n3.stop() == 0
    old_log = n3.log_on_disk()
    for daemon in reversed(hosts.all):
        upgrade(daemon)
    wait_for(lambda: level_of(n1) == SUPPORTED_LEVEL, what=hosts.status)

    assert n3.stop() == 0
    (n3.data_dir / "node.json").write_bytes(unpinned)
    n3.set_log_back(old_log)
    release.start(n3)
    expected = f"(gpulayer {VERSION}) supports only level 0"
    for daemon in (n3, n1):
        wait_for(lambda daemon=daemon: expected in " ".join(daemon.call("GET", "/v1/status")["warnings"]))
    assert add(n1, "without-n3") in jobs_of(n1)
