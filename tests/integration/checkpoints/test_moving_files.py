"""Inputs and checkpoints cross the network once, and before their job holds a GPU."""

import os
import re
import signal

import pytest

from tests.integration.arrivals import arrived_bytes, freeze_at, written_bytes
from tests.integration.conftest import ONE_GPU
from tests.integration.daemon import wait_for
from tests.integration.local_cluster import Hosts

SIZE = 200 * 2**20
# The ends of the large file show whether a continued transfer has kept its place.
WRITE = f"echo first > a; ln -s a link; echo begin > big; truncate -s {SIZE} big; echo end >> big; chmod 700 a big"
SHOW = "cat link; head -c 6 big; tail -c 4 big; stat -c '%a %h' a big"
SHOWN = ["first", "begin", "end", "700 1", "700 1"]
TRAINER = f"cd ckpt; if test -e a; then {SHOW}; exit; fi; {WRITE}; echo saved; exec sleep 300"
full = pytest.mark.full


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    made = Hosts(tmp_path_factory.mktemp("moving"), 2, config=ONE_GPU)
    try:
        yield made.start().all
    finally:
        made.end()


@pytest.fixture
def hosts(cluster):
    new, old = cluster
    yield cluster
    os.kill(old.pid, signal.SIGCONT)
    for job in new.call("GET", "/v1/jobs")["jobs"]:
        new.cancel(job["id"])
    new.call("POST", f"/v1/nodes/{old.name}/uncordon")
    wait_for(lambda: not arrived_bytes(new))


def produce(new, old):
    job = new.batch(["sh", "-c", f"mkdir out; cd out; {WRITE}"], node=old.name)
    new.wait_ended(job)
    return job


def consume(new, source, **options):
    script = f'cd "$GPULAYER_INPUTS"/*/out; {SHOW}; echo changed > a; echo changed > big'
    return new.batch(["sh", "-c", script], after=[f"{source}:out"], gpus=1, node=new.name, **options)


def occupy(asked, node):
    job = asked.batch(["sh", "-c", "echo up; exec sleep 300"], gpus=1, node=node.name)
    wait_for(lambda: asked.output(job))
    return job


def train(new, **options):
    job = new.batch(["sh", "-c", TRAINER], gpus=1, checkpoint="ckpt", **options)
    wait_for(lambda: "saved" in new.output(job))
    return job


def start_move(new, old, what):
    if what == "input":
        return consume(new, produce(new, old))
    other = occupy(new, new)
    job = train(new)
    new.cancel(other)
    new.call("POST", f"/v1/nodes/{old.name}/drain", {})
    return job


def test_a_waiting_sweep_gets_its_input_once_and_each_task_a_copy_of_its_own(hosts):
    new, old = hosts
    other = occupy(new, new)
    source = produce(new, old)
    sweep = consume(new, source, completions=2)
    wait_for(lambda: "files.prefetched" in new.log_tail(), what=new.log_tail)
    next(old.data_dir.glob(f"sandboxes/{source}.*/work/out/big")).unlink()
    new.cancel(other)
    assert new.wait_ended(sweep)["state"] == "succeeded"
    assert [new.output(sweep, f"replica={index}") for index in (0, 1)] == [SHOWN, SHOWN]


@pytest.mark.parametrize(
    ("what", "restarted"),
    [("input", 1), ("checkpoint", 0), pytest.param("input", 0, marks=full), pytest.param("checkpoint", 1, marks=full)],
)
def test_a_transfer_continues_after_a_daemon_is_killed(hosts, what, restarted):
    new, old = hosts
    job = start_move(new, old, what)
    freeze_at(old, new, 0.5 * SIZE)
    before = written_bytes(new) if restarted else 0
    hosts[restarted].kill9()
    (held,) = (each for each in new.data_dir.glob("sandboxes/.arriving/**/*") if each.stat().st_size > SIZE / 4)
    inode = held.stat().st_ino
    hosts[restarted].start()
    os.kill(old.pid, signal.SIGCONT)
    assert new.wait_ended(job)["state"] == "succeeded"
    assert new.output(job)[-5:] == SHOWN
    # A drain's own copy may have got there first. The attempt then copies that within its node.
    is_moved = inode in [each.stat().st_ino for each in new.data_dir.glob(f"sandboxes/{job}.*/work/**/big")]
    assert 0.1 * SIZE < written_bytes(new) - before < (0.6 if is_moved or what == "input" else 1.6) * SIZE


def test_a_job_whose_input_is_on_its_way_keeps_its_turn_but_holds_no_gpu(hosts):
    new, old = hosts
    job = start_move(new, old, "input")
    freeze_at(old, new, 0.1 * SIZE)
    later = new.batch(["sleep", "300"], gpus=1, node=new.name)
    progress = r"copying its inputs: \d+% of 200.0 MiB, [\d.]+ .iB/s, \w+ left"
    new.wait_replica(job, lambda replica: re.search(progress, str(replica["reason"])))
    assert job not in str(new.call("GET", "/v1/usage?by=job"))
    assert new.wait_ended(new.batch(["true"], gpus=1, node=new.name, priority=90))["state"] == "succeeded"
    os.kill(old.pid, signal.SIGCONT)
    assert new.wait_ended(job)["state"] == "succeeded"
    assert job in str(new.call("GET", "/v1/usage?by=job"))
    assert new.job(later)["state"] != "succeeded"


@full
def test_a_preempted_job_fetches_its_checkpoint_while_it_waits(hosts):
    new, old = hosts
    other = occupy(new, new)
    job = train(new, preemptible=True, priority=1)
    occupy(new, old)
    wait_for(lambda: arrived_bytes(new) > SIZE)
    before = written_bytes(new)
    new.cancel(other)
    assert new.wait_ended(job)["state"] == "succeeded"
    assert new.output(job)[-5:] == SHOWN
    assert written_bytes(new) - before < 0.1 * SIZE
