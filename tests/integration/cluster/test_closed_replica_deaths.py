"""The leader notices that a closed replica has died while its daemon is down, although its gateway still runs."""

import pytest

from tests.integration.daemon import end_process, wait_for
from tests.integration.local_cluster import Hosts
from tests.integration.programs import serve

pytestmark = pytest.mark.production_timing


@pytest.fixture
def hosts(tmp_path):
    started = Hosts(tmp_path, 2)
    try:
        yield started.start()
    finally:
        started.end()


def test_only_the_closed_replica_that_has_died_becomes_unready(hosts):
    first, second = hosts.all
    for name in ("dies", "stays"):
        first.wait_ready(first.submit(serve(), name=name, model=name, node="n2", lost_after_seconds=3600))
        assert first.replica(name)["closed"]
    wait_for(lambda: second.gateway_workers() and first.call("GET", "/v1/nodes/n2")["gateway"])
    pid = first.replica("dies")["pid"]
    second.kill9()
    end_process(pid)

    def problems():
        return " ".join(each["text"] for each in first.call("GET", "/v1/status")["problems"])

    wait_for(lambda: "dies cannot be reached there" in problems(), 40, what=problems)
    assert [first.replica(name)["state"] for name in ("dies", "stays")] == ["unready", "ready"]
