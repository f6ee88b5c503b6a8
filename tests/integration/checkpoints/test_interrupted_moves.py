"""A node stops or drains while a checkpoint is on its way."""

import os
import signal
import time

import pytest

from tests.integration.arrivals import arrived_bytes
from tests.integration.checkpoint_copies import copies, wait_for_copy
from tests.integration.conftest import ONE_GPU
from tests.integration.counting import COUNTER, wait_line
from tests.integration.daemon import wait_for
from tests.integration.local_cluster import Hosts
from tests.integration.preempting import running

pytestmark = pytest.mark.full

SIZE = 200 * 2**20


@pytest.fixture
def hosts(tmp_path):
    with running(Hosts(tmp_path, 3, config=ONE_GPU)) as made:
        yield made


def test_copies_go_to_another_node_when_their_receiver_falls_silent(hosts):
    script = f"truncate -s {SIZE} ckpt/big; exec sleep 300"
    job = hosts[1].batch(["sh", "-c", script], node="n1", checkpoint="ckpt", checkpoint_every_seconds=1)
    while not (receivers := [each for each in hosts.all if arrived_bytes(each)]):
        assert hosts[1].job(job)["state"] != "failed"
    os.kill(receivers[0].pid, signal.SIGSTOP)
    (other,) = (each for each in hosts.all[1:] if each not in receivers)
    wait_for(lambda: copies(other, job), 60)


def test_a_drain_ends_while_a_later_rank_waits_for_the_setup_of_rank_0(tmp_path):
    with running(Hosts(tmp_path, 3, config=ONE_GPU)) as hosts:
        daemon = hosts[1]
        slow = tmp_path / "slow"
        setup = f"while test $NODE_RANK = 0 -a -e {slow}; do sleep 0.1; done"
        script = """echo start $GPULAYER_ATTEMPT $NODE_RANK: $(cat ckpt/*); echo $NODE_RANK > ckpt/own
        test $NODE_RANK = 1 || echo model > ckpt/model; exec sleep 300"""
        job = daemon.batch(["sh", "-c", script], nodes=2, gpus=1, setup=setup, checkpoint="ckpt")
        wait_for(lambda: len(list(tmp_path.glob(f"n*/**/{job}.*/work/ckpt/*"))) == 3)
        slow.touch()
        daemon.call("POST", f"/v1/nodes/{daemon.replica(job, 1)['node']}/drain", {})
        wait_for(lambda: daemon.replica(job, 1)["checkpoint"]["copied_at_utc"], what=lambda: daemon.job(job))
        slow.unlink()
        for rank in (0, 1):
            assert wait_line(daemon, job, f"start 2 {rank}") == f"start 2 {rank}: model {rank}"


def test_the_last_save_is_restored_if_a_drained_node_goes_during_the_next_setup(tmp_path):
    with running(Hosts(tmp_path, 2, config=ONE_GPU)) as hosts:
        new, old = hosts.all
        slow = tmp_path / "slow"
        setup = f"while test -e {slow}; do sleep 0.1; done"
        new.call("POST", f"/v1/nodes/{new.name}/cordon", {})
        job = new.batch(["sh", "-c", COUNTER], gpus=1, setup=setup, checkpoint="ckpt", checkpoint_every_seconds=1)
        wait_for_copy(hosts, job)
        slow.touch()
        new.call("POST", f"/v1/nodes/{new.name}/uncordon")
        drained_at_utc = time.time()
        new.call("POST", f"/v1/nodes/{old.name}/drain", {})
        new.wait_replica(job, lambda replica: replica["checkpoint"]["copied_at_utc"] > drained_at_utc)
        old.kill9()
        slow.unlink()
        wait_for(lambda: "start 2" in str(new.output(job)), 60)
        assert wait_line(new, job, "start 2") == "start 2 stopped=1 files=n stopped"
