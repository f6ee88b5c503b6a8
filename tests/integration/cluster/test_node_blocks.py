"""Manual and automatic node blocks, with real daemons."""

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import pytest

from tests.integration.daemon import Daemon, wait_for
from tests.integration.local_cluster import SLEEP, Hosts
from tests.wording import pin


@pytest.mark.production_timing
@pytest.mark.full
def test_a_blocked_node_gets_nothing_new_until_its_time_is_over_whoever_leads(cluster: Callable[[int], Hosts]) -> None:
    hosts = cluster(3)
    led = hosts.leader()
    barred, asked = (each for each in hosts.all if each is not led)
    there = asked.submit(SLEEP, name="there", port=False, replicas=3)
    asked.wait_ready(there)
    index = next(each["index"] for each in asked.job(there)["replicas"] if each["node"] == barred.name)

    told = asked.cli("node", "block", f"there.{index}", "--reason", "fan").stdout
    assert told.startswith(f"{barred.name}: blocked until ")
    assert told.endswith(" UTC: fan\n")
    too_long = asked.cli("node", "block", barred.name, "--for", "31d")
    assert (too_long.returncode, "not between 1s and 30d" in too_long.stderr) == (2, True)
    late = asked.submit(SLEEP, name="late", port=False, replicas=3)
    asked.wait_job(late, lambda job: job["ready"] == 2)
    (waits,) = (each for each in asked.job(late)["replicas"] if each["node"] is None)
    assert "UTC: fan" in waits["reason"]["text"]
    assert f"not on {barred.name}: not_placeable: " in asked.cli("job", "explain", "late").stdout

    led.kill9()
    hosts.leader(other_than=led)
    (block,) = wait_for(lambda: asked.cli_json("node", "status", barred.name)["blocks"])
    assert block["reason"] == "fan"
    wait_for(lambda: "UTC: fan" in asked.cli("node", "list").stdout)
    asked.client().block(barred.name, lasts_seconds=1)
    status = asked.wait_job(late, lambda job: all(each["state"] == "ready" for each in job["replicas"]))
    assert status["replicas"][waits["index"]]["node"] == barred.name
    assert asked.job(there)["replicas"][index]["attempt"] == 1, "running replicas must stay"

    def kinds() -> list[str]:
        return [event["kind"] for event in asked.call("GET", "/v1/events") if event["node"] == barred.name]

    wait_for(lambda: "node.unblocked" in kinds(), what=kinds)
    assert kinds().count("node.blocked") == 2
    for job in (there, late):
        asked.cancel(job)


@contextmanager
def without_sandboxes(node: Daemon) -> Iterator[None]:
    """Make every start on the node fail, without the node reporting a problem."""
    sandboxes = node.data_dir / "sandboxes"
    assert not sandboxes.exists(), "the directory is created with the first sandbox"
    sandboxes.write_text("")
    try:
        yield
    finally:
        sandboxes.unlink()


@pytest.mark.full
def test_a_node_that_fails_whatever_is_started_there_is_blocked_by_itself_and_the_rest_runs_elsewhere(
    cluster: Callable[[int], Hosts],
) -> None:
    hosts = cluster(2)
    broken, well = hosts.all
    with without_sandboxes(broken):
        jobs = [well.submit(SLEEP, name=f"s{number}", port=False) for number in range(10)]
        for job in jobs:
            assert well.wait_job(job, lambda job: job["state"] == "running")["replicas"][0]["node"] == well.name
        (block,) = wait_for(lambda: well.client().node(broken.name)["blocks"])
        assert block["by_itself"]
        assert re.match(r"3 jobs .*\(s\d", block["reason"])
        assert well.client().node(well.name)["blocks"] == []
    pin(well.cli("node", "unblock", broken.name).stdout)
    both = well.submit(SLEEP, name="both", port=False, replicas=2)
    well.wait_ready(both)
    for job in (*jobs, both):
        well.cancel(job)
