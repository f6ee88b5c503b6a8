"""A restored backup assigns attempts again that a surviving host has ended since the backup."""

import time
from contextlib import suppress

import pytest

from gpulayer.node.raft.peers import LED_SECONDS, POLL_SECONDS
from tests.integration.commands import run
from tests.integration.daemon import get, wait_for
from tests.integration.programs import serve, sh


def test_a_service_that_was_cancelled_since_runs_again_from_an_older_log(make_daemon):
    node = make_daemon().start()
    node.wait_ready(node.submit(serve(), name="web", restart="never"))
    node.kill9()
    older = node.log_on_disk()
    node.start().cancel("web")
    node.wait_ended("web")
    node.wait_nothing_left()
    node.kill9()
    node.set_log_back(older)
    job = node.start().wait_job("web", lambda job: job["ready"] or job["state"] == "failed")
    assert (job["state"], job["replicas"][0]["attempt"]) == ("running", 2)


def restore(lost, survivor, backup, daemon):
    """Replace the leader's host. The survivor's daemon stays `up`, has `restarted` before, or is `down` meanwhile."""
    if daemon == "restarted":
        survivor.restart9()
        survivor.wait_in_order()
    lost.kill9()
    if daemon == "down":
        survivor.kill9()
    else:
        time.sleep(LED_SECONDS + 3 * POLL_SECONDS)  # until then, the survivor turns a restored node away
    lost.place(lost.home / "new")
    run(lost, "cluster", "restore", backup, "--name", lost.name)
    lost.start()
    if daemon == "down":
        survivor.start()


def wait_until_serving(node, name, model):
    def is_serving():
        job = node.job(name)
        assert job["state"] != "failed", job["reason"]
        with suppress(OSError):  # the survivor's first record still lists the processes from before the restore
            return job["ready"] and get(job["replicas"][0]["endpoint"], "/env/MODEL") == model

    wait_for(is_serving, what=lambda: node.job(name))


@pytest.mark.full
@pytest.mark.production_timing
@pytest.mark.parametrize("daemon", ["up", "restarted", "down"])
def test_jobs_that_have_changed_since_a_backup_continue_as_it_has_them(cluster, tmp_path, daemon):
    lost, survivor = cluster(2).all
    backup, finish = str(tmp_path / "backup"), tmp_path / "finish"
    services = {"updated": {}, "cancelled": {}, "once": {"restart": "never"}}
    for name, options in services.items():
        lost.submit(serve(), name=name, node=survivor.name, env={"MODEL": "old"}, **options)
    lost.batch(sh(f"until [ -e {finish} ]; do sleep 0.1; done; echo trained"), name="train", node=survivor.name)
    for name in services:
        lost.wait_ready(name)
    run(lost, "cluster", "backup", backup)

    pid = lost.replica("cancelled")["pid"]
    run(lost, "job", "restart", "cancelled")  # its sandbox then has more than one run
    lost.wait_replica("cancelled", lambda replica: replica["state"] == "ready" and replica["pid"] != pid)
    for name in ("updated", "once"):
        lost.call("POST", f"/v1/jobs/{name}/update", {"changes": {"env": {"MODEL": "new"}}, "min_healthy_seconds": 0})
    lost.cancel("cancelled")
    finish.touch()
    assert [lost.wait_ended(name)["state"] for name in ("cancelled", "train")] == ["cancelled", "succeeded"]
    wait_for(lambda: len(survivor.shims_on_host()) == 2 and len(lost.call("GET", "/v1/jobs/once/history")) == 2)
    for name in ("updated", "once"):
        wait_for(lambda name=name: lost.call("GET", f"/v1/jobs/{name}/history")[0]["state"] == "current")

    restore(lost, survivor, backup, daemon)

    for name in services:
        wait_until_serving(lost, name, "old")
        assert lost.job(name)["revision"] == 1
    assert lost.replica("updated")["restarts"] == 0
    assert (lost.wait_ended("train")["state"], lost.output("train")) == ("succeeded", ["trained"])

    # The next update reuses the number of the revision that the restore has forgotten.
    lost.call("POST", "/v1/jobs/updated/update", {"changes": {"env": {"MODEL": "next"}}, "min_healthy_seconds": 0})
    wait_for(lambda: lost.call("GET", "/v1/jobs/updated/history")[0]["state"] == "current")
    wait_until_serving(lost, "updated", "next")
