"""What one user can make a daemon hold or compute is bounded."""

import re
import sys

import pytest

import gpulayer as gl
from tests.integration.daemon import Daemon, wait_for

LARGE = {f"V{number}": "x" * 100_000 for number in range(5)}
# A fifteenth of each budget keeps the test quick.
WITH_SMALL_BUDGETS = """
from gpulayer.model.jobs import spec_bytes
for name in ("OWNER_BYTES_MAX", "LIVE_BYTES_MAX", "ENDED_BYTES_MAX"):
    setattr(spec_bytes, name, getattr(spec_bytes, name) // 15)
import runpy
runpy.run_module("gpulayer", run_name="__main__")
"""


@pytest.fixture(scope="module")
def daemon(tmp_path_factory):
    made = Daemon(tmp_path_factory.mktemp("limits"), command=[sys.executable, "-c", WITH_SMALL_BUDGETS])
    try:
        yield made.start()
    finally:
        made.end()


def client_of(daemon, name):
    return gl.connect(daemon.url, token=daemon.call("POST", "/v1/tokens", {"role": "admin", "user": name})["token"])


def queue_until_refused(client):
    """Return the ids of the jobs, and the refusal."""
    ids = []
    with pytest.raises(gl.Refused) as refused:  # noqa: PT012
        for _ in range(2000):
            ids.append(client.submit_document(gl.batch(["true"], env=LARGE, gpus=64))["id"])
    return ids, refused.value


def is_shortened(job):
    try:
        return not job.spec()
    except gl.Refused:
        return True


def test_large_jobs_are_refused_at_a_budget_and_a_cancel_frees_it_without_deleting_a_result(daemon):
    ann, bob = client_of(daemon, "ann"), client_of(daemon, "bob")
    first = ann.submit_document(gl.batch(["echo", "result"], env=LARGE))["id"]
    daemon.wait_ended(first)

    ids, refusal = queue_until_refused(ann)
    assert "the live jobs of ann have reached their limit" in refusal.message
    assert "all live jobs" in queue_until_refused(bob)[1].message
    assert daemon.cli(*re.search(r"gpulayer (job list --owner \w+)", refusal.hint)[1].split()).returncode == 0

    for _ in range(10):
        ann.cancel_jobs("ann")
        assert len(queue_until_refused(ann)[0]) == len(ids)
    wait_for(lambda: is_shortened(ann.job(first)))
    assert "\nresult\n" in daemon.cli("job", "logs", first).stdout
    assert "no longer has the whole command" in daemon.cli("job", "rerun", first).stderr
    daemon.restart9()
    assert "the live jobs of ann" in queue_until_refused(client_of(daemon, "ann"))[1].message


@pytest.mark.parametrize(
    "command",
    [
        ("submit", "--detach", "--name=--all", "--", "false"),
        ("submit", "--name=-x", "--cron", "0 3 * * *", "--", "false"),
        ("team", "set", "--", "-x"),
    ],
)
def test_a_new_name_cannot_begin_with_a_dash(daemon, command):
    refused = daemon.cli(*command)
    assert refused.returncode != 0
    assert "begins with a dash" in refused.stderr


def test_a_node_takes_a_thousand_replicas(daemon):
    asked = daemon.cli("submit", "--dry-run", "--replicas", "10000", "--spread", "any", "--", "true")
    assert "9000 of 10000 would wait" in asked.stdout + asked.stderr
    assert "1,000 replicas, which is the limit of a node" in asked.stdout + asked.stderr


def test_an_explanation_of_a_large_job_says_what_it_leaves_out(daemon):
    job = daemon.submit(["true"], name="wide", replicas=2000, gpus=64, port=False)
    assert "1,500 more replicas are not shown" in daemon.cli("job", "explain", "wide").stderr
    assert "replica=1999" in daemon.cli("job", "explain", "wide.1999").stdout
    daemon.cancel(job)


@pytest.mark.full
def test_the_real_budgets_keep_a_daemon_below_a_gibibyte(tmp_path):
    daemon = Daemon(tmp_path)
    try:
        ann, bob = client_of(daemon.start(), "ann"), client_of(daemon, "bob")
        for _ in range(12):
            queue_until_refused(ann)
            queue_until_refused(bob)
            ann.cancel_jobs("ann")
        with open(f"/proc/{daemon.process.pid}/status") as status:
            peak_kib = int(re.search(r"VmHWM:\s+(\d+)", status.read())[1])
        print(f"peak: {peak_kib // 1024} MiB")
        assert peak_kib < 2**20
    finally:
        daemon.end()
