"""A sweep's tasks reach only the leader at once, and every node still shows them, also without a leader."""

import os
import re
from contextlib import ExitStack

import pytest

from gpulayer.core.gossip.task_budget import BURST
from tests.integration.daemon import standing_still, wait_for
from tests.integration.local_cluster import Hosts

GPU = '[[accelerators]]\nkind = "cuda"\nmodel = "H100"\nmemory = "80GiB"\ncount = 1\n'
# No end is reported, and the leader gets the record with the outcome only once its node is dead.
LATE_RECORD = """
import os
from gpulayer.core.gossip.record_sync import RecordSync
from gpulayer.node.worker.replica_host import ReplicaHost
receive, report = RecordSync.receive_delta, ReplicaHost._report

def receive_late(self, delta, source, now):
    is_held = os.path.exists("{end}") and self.leader == self._members.own.id
    if not is_held or self._members.get(delta.node).state == "dead":
        receive(self, delta, source, now)

RecordSync.receive_delta = receive_late
ReplicaHost._report = lambda *args: os.path.exists("{end}") or report(*args)
"""


def test_other_nodes_show_tasks_that_gossip_has_not_carried(tmp_path):
    hosts = Hosts(tmp_path, 4, config=GPU)
    with ExitStack() as stack:
        stack.callback(hosts.end)
        leader = hosts.start().leader()
        voters = hosts.status()["voters"]
        (worker,) = (each for each in hosts.all if each.name not in voters)
        asked, third = (each for each in hosts.all if each not in (leader, worker))

        def start_after_a_sweep(name):
            leader.wait_ended(leader.batch(["sleep", "0.05"], gpus=1, node=worker.name, completions=BURST))
            job = leader.batch(["sh", "-c", "echo up; sleep 300"], gpus=1, node=worker.name, name=name)
            leader.wait_replica(job, lambda replica: replica["pid"])
            return job

        def shown():
            return re.findall("first|second", str(asked.call("GET", f"/v1/nodes/{worker.name}")))

        job = start_after_a_sweep("first")
        wait_for(lambda: "first" in shown())
        leader.cancel(job)
        job = start_after_a_sweep("second")
        third.kill9()
        leader.kill9()
        wait_for(lambda: set(shown()) == {"second"})
        wait_for(lambda: asked.call("GET", f"/v1/jobs/{job}?stale=ok")["state"] == "running")
        assert asked.output(job) == ["up"]


def test_a_node_is_not_removed_with_a_task_that_only_the_previous_leader_has_seen(tmp_path):
    hosts = Hosts(tmp_path, 2, config=GPU)
    with ExitStack() as stack:
        stack.callback(hosts.end)
        leader, worker = hosts.start().all
        job = leader.batch(["sleep", "300"], node=worker.name)
        leader.wait_replica(job, lambda replica: replica["pid"])
        worker.kill9()
        leader.restart9()
        wait_for(lambda: "1 replica may still be running" in leader.cli("node", "remove", worker.name, "--yes").stderr)


def test_a_tasks_outcome_survives_its_host_and_a_silent_leader(tmp_path):
    hosts = Hosts(tmp_path, 4, config=GPU)
    with ExitStack() as stack:
        stack.callback(hosts.end)
        leader = hosts.start().leader()
        voters = hosts.status()["voters"]
        (worker,) = (each for each in hosts.all if each.name not in voters)
        asked, third = (each for each in hosts.all if each not in (leader, worker))
        leader.wait_ended(leader.batch(["sleep", "0.05"], gpus=1, node=worker.name, completions=BURST))
        end = tmp_path / "end"
        command = ["sh", "-c", f"until [ -e {end} ]; do sleep 0.02; done"]
        job = leader.batch(command, node=worker.name, lost_after_seconds=1)
        leader.wait_replica(job, lambda replica: replica["pid"])
        with standing_still({leader.pid, third.pid}):
            end.touch()
            wait_for(lambda: asked.call("GET", f"/v1/jobs/{job}?stale=ok")["replicas"][0]["state"] == "ended")
            worker.kill9()
            leader.kill9()
        assert asked.wait_ended(job)["state"] == "succeeded"


@pytest.mark.full
def test_an_outcome_counts_that_reaches_the_leader_after_its_nodes_death(tmp_path):
    end = tmp_path / "end"
    (tmp_path / "sitecustomize.py").write_text(LATE_RECORD.format(end=end))
    hosts = Hosts(tmp_path, 3)
    with ExitStack() as stack:
        stack.callback(hosts.end)
        for each in hosts.all:
            each.command = ["env", f"PYTHONPATH={tmp_path}:{os.getcwd()}", *each.command]
        leader = hosts.start().leader()
        worker, peer = (each for each in hosts.all if each is not leader)
        command = ["sh", "-c", f"until [ -e {end} ]; do sleep 0.02; done"]
        job = leader.batch(command, node=worker.name, lost_after_seconds=8)
        leader.wait_replica(job, lambda replica: replica["pid"])
        end.touch()
        wait_for(lambda: peer.call("GET", f"/v1/jobs/{job}?stale=ok")["replicas"][0]["state"] == "ended")
        worker.kill9()
        assert leader.wait_ended(job)["state"] == "succeeded"
