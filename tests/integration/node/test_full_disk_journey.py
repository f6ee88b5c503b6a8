"""Real daemons work on disks that are full of old results, without killing a job or fetching anything twice."""

import os
import shutil
import time
from contextlib import closing

import pytest

from tests.fakes.hub import FakeHub
from tests.gateway.harness import request
from tests.integration.arrivals import arrived_bytes
from tests.integration.conftest import ONE_GPU
from tests.integration.daemon import wait_for
from tests.integration.small_disks import MIB, events, has_files, leave_free, result
from tests.integration.small_disks import small_disks as small_disks
from tests.integration.traffic import SERVER, gateway_port

SIZE = 30 * MIB
# The free room lasts for a few seconds, as it does for a fast writer on a real disk.
SAVE = "for i in $(seq 30); do head -c 1M /dev/zero; sleep 0.2; done > ckpt/state"
TRAINER = f"test -e ckpt/state && exec mv ckpt/state model; {SAVE}; echo saved; exec sleep 600"
READ = ["sh", "-c", 'wc -c < "$(echo "$GPULAYER_INPUTS"/*/model)"; head -c 8M /dev/zero > scores; sleep 3']


def parts_of(node):
    disks = node.call("GET", f"/v1/nodes/{node.name}")["disks"] or ()
    return {part["name"]: part for disk in disks for part in disk["parts"]}


def make_old(node, jobs, size):
    """Give a stopped node the results of these jobs, as if they had ended there two months ago."""
    for job in jobs:
        sandbox = node.data_dir / f"sandboxes/{job}.0.1"
        (sandbox / "work").mkdir(parents=True)
        for number in range(20):
            (sandbox / f"work/{number}").write_bytes(bytes(0 if number else size))
        os.utime(sandbox, (time.time() - 60 * 86400,) * 2)


def occupy(node):
    job = node.batch(["sh", "-c", "echo up; exec sleep 600"], gpus=1, node=node.name)
    wait_for(lambda: node.output(job))
    return job


def test_a_restarted_daemon_knows_what_it_stores_without_reading_old_results(daemon):
    job = daemon.batch(["sh", "-c", "mkdir out; cd out; touch $(seq 20); head -c 8M /dev/urandom > model"])
    sandbox = daemon.data_dir / f"sandboxes/{job}.0.1"
    wait_for((sandbox / "usage.json").exists)
    daemon.stop()
    (sandbox / "work/out/model").write_bytes(os.urandom(2 * MIB))  # only a walk would notice
    daemon.start()
    assert wait_for(lambda: parts_of(daemon).get("results"))["used_mib"] == 8


@pytest.mark.root
@pytest.mark.full
def test_a_model_is_trained_moved_and_passed_on_among_a_thousand_old_jobs(small_disks, tmp_path):
    first, second = nodes = small_disks(2, "size=400m", config=ONE_GPU, small=2).all
    old = []
    for _ in range(1000):
        old.append(first.batch(["true"], gpus=64))
        first.cancel(old[-1])
    with closing(FakeHub()) as hub:
        hub.add("org/model", {"model.safetensors": os.urandom(SIZE)})
        for node, jobs in zip(nodes, (old[:500], old[500:]), strict=True):
            node.stop()
            make_old(node, jobs, (shutil.disk_usage(node.data_dir).free - 190 * MIB) // 500)
            node.start(env=hub.env(tmp_path / "hub"))
        scaling = {"min_replicas": 0, "max_replicas": 1, "scale_down_after_seconds": 1}
        first.submit(SERVER, name="llm", gpus=1, expose=True, public=True, weights=["hf://org/model"], **scaling)
        wait_for(lambda: request(gateway_port(first), "GET", "/s/llm/").status == 200)
        first.wait_job("llm", lambda status: status["state"] == "idle")

    # The hub is gone, so the model cannot be fetched again.
    for node in nodes:
        node.stop()
        node.start(env=hub.env(tmp_path / "hub"))
    other = occupy(first)
    train = first.batch(["sh", "-c", TRAINER], gpus=1, checkpoint="ckpt", preemptible=True)
    wait_for(lambda: "saved" in first.output(train), what=lambda: first.job(train)["reason"])
    first.cancel(other)
    first.call("POST", "/v1/nodes/n2/drain", {})
    assert first.wait_ended(train)["state"] == "succeeded"
    model = first.data_dir / f"sandboxes/{train}.0.2/work/model"
    wait_for(model.exists)
    first.call("POST", "/v1/nodes/n2/uncordon")

    sweep = first.batch(READ, after=[f"{train}:model"], gpus=1, node="n2", completions=3)
    wait_for(lambda: first.output(sweep, "replica=0"))
    model.write_text("fetched again")
    assert first.wait_ended(sweep)["state"] == "succeeded"
    assert [first.output(sweep, f"replica={index}") for index in range(3)] == [[str(SIZE)]] * 3

    wait_for(lambda: request(gateway_port(first), "GET", "/s/llm/").status == 200)
    assert model.exists()
    assert len(list(second.data_dir.glob(f"sandboxes/{sweep}.*.1/work/scores"))) == 3
    for node in nodes:
        assert len(list(node.data_dir.glob("sandboxes/*/work/0"))) == 500


@pytest.mark.root
@pytest.mark.full
def test_a_prefetched_input_is_shown_and_costs_no_result(small_disks):
    leader, node = small_disks(2, config=ONE_GPU).all
    source = result(leader.client(), "source", 30, node="n1")
    mine = result(leader.client(), "mine", 30, node="n2")
    occupy(node)
    leader.batch(READ, after=[f"{source.id}:model"], gpus=1, node="n2")
    wait_for(lambda: parts_of(node).get("arriving", {}).get("freeable_mib") == 30)
    leave_free(node, 14)
    wait_for(lambda: not arrived_bytes(node))
    assert has_files(node, mine)
    assert events(leader, "results.removed") == []
