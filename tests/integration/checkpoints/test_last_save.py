"""A job that moves continues from its last save, although its new node has an older periodic copy at hand."""

import pytest

from tests.integration.arrivals import arrived_bytes
from tests.integration.conftest import ONE_GPU
from tests.integration.daemon import wait_for
from tests.integration.local_cluster import Hosts

# The second save is made when the job is stopped, so no periodic copy can have it.
SAVER = """
cd "$GPULAYER_CHECKPOINT"
test -e saved && exec echo "restored $(cat saved)"
trap 'echo last > saved; exit 0' TERM
echo early > saved
while :; do sleep 0.1; done
"""


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    made = Hosts(tmp_path_factory.mktemp("last-save"), 2, config=ONE_GPU)
    try:
        yield made.start()
    finally:
        made.end()


@pytest.mark.parametrize("cause", ["preemption", pytest.param("drain", marks=pytest.mark.full)])
def test_a_moved_job_restores_its_last_save_and_not_the_periodic_copy(hosts, cause):
    node = hosts[1]
    options = {"checkpoint": "ckpt", "checkpoint_every_seconds": 1, "preemptible": True, "priority": 1}
    job = node.batch(["sh", "-c", SAVER], gpus=1, **options)
    first = node.wait_replica(job, lambda replica: (replica["checkpoint"] or {}).get("copy_node"))["node"]
    copies = next(each for each in hosts.all if each.name != first).data_dir / "checkpoints"
    wait_for(lambda: any(copies.glob(f"{job}*/**/saved")))
    if cause == "drain":
        node.call("POST", f"/v1/nodes/{first}/drain", {})
    else:
        urgent = node.batch(["sleep", "300"], gpus=1, node=first)
    assert node.wait_ended(job)["replicas"][0]["node"] != first
    assert [line for line in node.output(job) if line.startswith("restored")] == ["restored last"]
    if cause == "preemption":
        node.cancel(urgent)


@pytest.mark.full
def test_the_last_save_arrives_although_its_daemon_restarts_during_the_copy(tmp_path):
    hosts = Hosts(tmp_path, 2, config=ONE_GPU)
    try:
        new, old = hosts.start().all
        new.call("POST", f"/v1/nodes/{new.name}/cordon", {})
        script = SAVER.replace("echo last", "truncate -s 500M weights; echo last")
        job = new.batch(["sh", "-c", script], gpus=1, checkpoint="ckpt", checkpoint_every_seconds=1)
        wait_for(lambda: any(new.data_dir.glob(f"checkpoints/{job}*/**/saved")))
        new.call("POST", f"/v1/nodes/{new.name}/uncordon")
        new.call("POST", f"/v1/nodes/{old.name}/drain", {})
        wait_for(lambda: arrived_bytes(new) > 2**20)
        old.kill9()
        marks = {each["name"]: each["marks"] for each in new.call("GET", "/v1/nodes")}[old.name]
        old.start()
        new.wait_ended(job)
        restored = [line for line in new.output(job) if line.startswith("restored")]
        assert (restored, "drained" in marks) == (["restored last"], False)
    finally:
        hosts.end()
