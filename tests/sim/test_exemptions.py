"""The two exemptions in system_invariants.py: scenarios that need them, and violations that they must not excuse."""

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster.commands import CordonNode, DrainNode, StopJob
from gpulayer.core.cluster.instances import reset_replica, with_replica
from gpulayer.core.cluster.nodes import lost_nodes
from gpulayer.core.replica.messages import AttemptEffect, StopRun
from gpulayer.model.reasons.reason import Reason
from tests.core.cluster.states import batch, service
from tests.sim.users import with_command
from tests.sim.workloads import at_work, attempts, begin, commit, cut_off, elsewhere, job_of, runs

CANCELLED = Reason(code="cancelled", text="")
STOP = StopRun(run=1, signal="TERM", grace_seconds=1.0, why="cancel")


def drain_behind_a_partition():
    """Return the cluster, and the host and the run that have been draining without a leader for ten seconds."""
    web = with_command(service("web", replicas=2, drain_timeout_seconds=30.0), streams=20.0, stops=5.0)
    working = at_work("drain", 4, web)
    host = elsewhere(working, "web")
    run = runs(working, "web")[host]
    commit(working, DrainNode(node=host.disk.node))
    working.wait_for(lambda: run.draining_since is not None, 10.0)
    cut_off(working, host)
    working.run(10.0)
    return working, host, run


def test_an_ordered_drain_ends_without_a_leader():
    working, _, run = drain_behind_a_partition()
    assert not run.stopping
    working.wait_for(lambda: run.is_gone, 20.0)


@pytest.mark.full
@pytest.mark.parametrize("violation", ["start", "unassigned", "cancelled", "another run", "second stop"])
def test_a_drain_excuses_no_other_order_without_a_leader(violation):
    working, host, run = drain_behind_a_partition()
    obeying = working.obeying[host.process]
    order = obeying.orders[run.attempt]
    permitted = AttemptEffect(attempt=run.attempt, order=order, effect=STOP)
    working.across.orders_say(obeying, permitted)
    if violation == "second stop":
        working.wait_for(lambda: bool(run.stopping), 20.0)
    cancelled = replace(order, assignment=replace(order.assignment, withdrawn=CANCELLED))
    changes = {
        "start": {"effect": run.start},
        "unassigned": {"order": None},
        "cancelled": {"order": cancelled},
        "another run": {"effect": replace(STOP, run=2)},
        "second stop": {},
    }
    with pytest.raises(AssertionError, match="and no leader for"):
        working.across.orders_say(obeying, replace(permitted, **changes[violation]))


def batch_behind_a_partition(**options):
    """Return the cluster, and a partitioned host that runs a replica of the batch job train."""
    working = at_work("requeued", 5)
    commit(working, CordonNode(node=working.leading().node))
    begin(working, with_command(batch("train", **options), lasts=1000.0))
    host = elsewhere(working, "train")
    cut_off(working, host)
    return working, host


def wait_for_rerun(working, host):
    working.wait_for(lambda: set(attempts(working, "train")) == {2}, 120.0, 0.5)
    working.run(5.0)
    assert {run.attempt.attempt for each, run in runs(working, "train").items() if each is not host} == {2}
    assert runs(working, "train")[host].attempt.attempt == 1


def test_an_attempt_that_a_drain_deadline_requeued_runs_again_when_its_node_is_lost():
    working, host = batch_behind_a_partition()
    commit(working, DrainNode(node=host.disk.node, by_utc=working.now_utc))
    wait_for_rerun(working, host)


def test_a_rank_that_the_drain_of_another_requeued_runs_again_when_its_node_is_lost():
    working, host = batch_behind_a_partition(replicas=2, nodes=2)
    (other,) = runs(working, "train").keys() - {host}
    commit(working, DrainNode(node=other.disk.node, by_utc=working.now_utc))
    wait_for_rerun(working, host)


def test_the_rerun_of_a_cancelled_attempt_whose_node_is_lost_is_found_out(monkeypatch):
    """The mutant requeues a lost replica that a user had cancelled."""

    def requeue(state, job, index, outcome):
        return with_replica(replace(job, stopping=None), reset_replica(job.replica(index))), ()

    monkeypatch.setattr(lost_nodes, "by_policy", requeue)
    working, host = batch_behind_a_partition()
    commit(working, StopJob(job=job_of(working, "train").id, reason=CANCELLED))
    with pytest.raises(AssertionError, match="which nobody had given up"):
        wait_for_rerun(working, host)
