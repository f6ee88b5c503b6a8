"""Test that the cluster converges after any history of drains, losses, returns, GPU failures and scaling.

After the history, no more faults occur, every node follows its orders, and the leader's machines propose what is due.
"""

from random import Random
from typing import Any

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster.commands import (
    AdmitNode,
    BlockNode,
    Command,
    CommitPlan,
    CountFailedStart,
    DrainNode,
    EndBlocks,
    KeepInstance,
    MarkLost,
    Reconcile,
    ReplicaAccepted,
    ReplicaEnded,
    ScaleJob,
    StopReplica,
    UnblockNode,
    UncordonNode,
    UpdateJob,
    WithdrawUnaccepted,
)
from gpulayer.core.cluster.nodes.maintenance import overdue_drains
from gpulayer.core.leader.jobs.duplicate_replicas import DuplicateResolver
from gpulayer.core.leader.nodes.device_faults import DeviceFaults
from gpulayer.core.leader.scheduling.plan_commands import as_command
from gpulayer.core.leader.services.readiness import Readiness
from gpulayer.core.leader.services.rollout import Rollouts
from gpulayer.core.placement.explaining.what_if import WhatIf
from gpulayer.core.placement.plan import Planner, plan
from gpulayer.model.ids import AttemptId, JobId, NodeId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.replicas.replica import Outcome
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.units import Instant
from tests.core.cluster.states import CANCELLED, Cluster, admit, batch, failed, gpu, refused, service, submit

NODES, STORIES, ROUNDS_MAX = 4, 60, 60
LONG_AGO, NOW = Instant(100.0), Instant(200.0)
STOPPED = Outcome(result="cancelled", reason=CANCELLED)
WHY = Reason(code="node_lost", text="nothing on its host answers")


@pytest.mark.full
@pytest.mark.parametrize("part", range(4))
def test_all_that_was_asked_for_runs_or_waits_for_room_in_the_end(part: int) -> None:
    for seed in range(part * STORIES, (part + 1) * STORIES):
        chance = Random(seed)
        cluster = Cluster(*(_node(number, "") for number in range(NODES)))
        cluster.do(*(submit(_spec(chance, name)) for name in "abc"))
        for _ in range(chance.randint(2, 15)):
            cluster.do(*_happens(chance, cluster.state))
            if chance.random() < 0.5:
                cluster.do(*_faults(cluster.state))
            if chance.random() < 0.7:
                cluster.do(*_planned(cluster.state))
        try:
            _come_to_rest(cluster, is_begun=chance.random() < 0.5)
        except AssertionError as error:
            raise AssertionError(f"seed {seed}: {error}") from error


def _node(number: int, fault: str) -> AdmitNode:
    return admit(f"n{number}", gpu(f"g{number}", fault=fault), gpu(f"h{number}"))


def _spec(chance: Random, name: str) -> JobSpec:
    more = {
        "replicas": chance.choice((1, 2, 3)),
        "gpus": chance.choice((0, 0.5, 1)),
        "spread": chance.choice(("node", "any")),
        "retry_max_attempts": chance.choice((0, 1, 10)),
        "on_replica_end": chance.choice(("stop", "keep")),
    }
    if chance.random() < 0.3:
        return batch(name, **more)
    more |= {
        "on_worker_loss": chance.choice(("replica", "replica", "service")),
        "stop_after_seconds": chance.choice((None, None, 10.0)),
    }
    return service(name, **more)


def _happens(chance: Random, state: ClusterState) -> list[Command]:
    number, job = chance.randrange(NODES), JobId(f"j-{chance.choice('abc')}")
    node = state.nodes[NodeId(f"n-n{number}")]
    held = tuple(sorted(copy.id for copy in state.assignments(node.id)))
    common: list[Command] = [
        DrainNode(node=node.id, by_utc=chance.choice((None, state.time_utc + 3.0))),
        UncordonNode(node=node.id),
        MarkLost(node=node.id, generation=node.generation + (node.lost_at_utc is None), attempts=held, reason=WHY),
        Reconcile(node=node.id, generation=node.generation, found=_lost_with(state, node.id)),
    ]
    rare: list[Command] = [
        BlockNode(node=node.id, gpu=chance.choice(("", f"g{number}")), until_utc=state.time_utc + 2.0),
        UnblockNode(node=node.id),
        EndBlocks(),
        ScaleJob(job=job, replicas=chance.randint(1, 4)),
        _another_revision(chance, state.jobs[job]),
        StopReplica(job=job, replica=chance.randrange(3), shrinks=chance.random() < 0.4),
        _node(number, chance.choice(("lost", "errors", ""))),
    ]
    if held:
        replica, attempt = (found := chance.choice(held)).replica, found.attempt
        rare += [
            ReplicaEnded(job=replica.job, replica=replica.index, attempt=attempt, outcome=failed(), released=True),
            refused(job=replica.job, replica=replica.index, attempt=attempt),
            WithdrawUnaccepted(job=replica.job, replica=replica.index, attempt=attempt, reason=WHY),
            CountFailedStart(job=replica.job, replica=replica.index, attempt=attempt, reason="spawn_failed"),
        ]
    return [chance.choice([*common, *common, *rare])]


def _another_revision(chance: Random, job: Job) -> UpdateJob:
    change: dict[str, Any] = chance.choice(
        [{"argv": ("/bin/false",)}, {"argv": ("/bin/true",)}, {"priority": 60}, {"stop_after_seconds": 10.0}]
    )
    return UpdateJob(job=job.id, spec=replace(job.spec, **change), revision=job.revision)


def _lost_with(state: ClusterState, node: NodeId) -> tuple[AttemptId, ...]:
    replicas = [replica for job in state.jobs.values() for replica in job.replicas]
    return tuple(sorted(copy.id for replica in replicas for copy in replica.lost if copy.node == node))


def _planned(state: ClusterState) -> list[CommitPlan]:
    made = as_command(plan(state, {}))
    return [made] if made.placements else []


def _faults(state: ClusterState) -> list[Command]:
    faults = DeviceFaults()
    faults.follow(ClusterState(), state, LONG_AGO)
    return [*faults.due(state, NOW)]


def _kept(state: ClusterState) -> list[KeepInstance]:
    """Return the KeepInstance commands, assuming that every instance is ready."""
    passing = Readiness()
    copies = DuplicateResolver(passing)
    copies.follow(ClusterState(), state, LONG_AGO)
    for node in state.nodes:
        passing.observe(node, frozenset(copy.id for copy in state.assignments(node)), LONG_AGO)
    return copies.due(state, NOW)


def _replaced(state: ClusterState) -> list[Command]:
    """Return the next rollout commands, assuming that every serving instance is ready."""
    planner, readiness = Planner(), Readiness()
    rollouts = Rollouts(
        readiness,
        fits_instead=lambda job, replicas: WhatIf(planner).fits_instead(state, job, replicas, {}),
        fits_beside=lambda job, replica: WhatIf(planner).fits_beside(state, job, replica),
    )
    rollouts.follow(ClusterState(), state)
    for node in state.nodes:
        there = frozenset(copy.id for copy in state.assignments(node))
        readiness.observe(node, there, LONG_AGO)
        rollouts.observe(
            node, LONG_AGO, attempts=there, ready=there, busy=frozenset(), backing_off=frozenset(), failed={}
        )
    rollouts.due(state, LONG_AGO)  # starts the timer for an unplaced replacement
    return [*rollouts.due(state, NOW)]


def _nodes_do(state: ClusterState, *, is_begun: bool) -> list[Command]:
    """Return the nodes' reports: lost nodes return, withdrawn instances end, and recalls are answered."""
    done: list[Command] = [
        Reconcile(node=node.id, generation=node.generation, found=_lost_with(state, node.id))
        for node in state.nodes.values()
        if node.lost_at_utc is not None
    ]
    for job in state.jobs.values():
        for replica in job.replicas:
            for copy in replica.instances:
                index, attempt = replica.index, copy.attempt
                if copy.withdrawn is not None or replica.outcome is not None:
                    done.append(
                        ReplicaEnded(job=job.id, replica=index, attempt=attempt, outcome=STOPPED, released=True)
                    )
                elif copy.recalled is not None and is_begun:
                    done.append(ReplicaAccepted(job=job.id, replica=index, attempt=attempt))
                elif copy.recalled is not None:
                    done.append(refused(job=job.id, replica=index, attempt=attempt))
    return done


def _come_to_rest(cluster: Cluster, *, is_begun: bool) -> None:
    for _ in range(ROUNDS_MAX):
        state = cluster.state
        due = [*_nodes_do(state, is_begun=is_begun), *_kept(state), *_faults(state), *_replaced(state)]
        due += overdue_drains(state, state.time_utc)
        cluster.do(*due, seconds_later=0.0)
        placed = _planned(cluster.state)
        cluster.do(*placed, seconds_later=0.0)
        if not due and not placed:
            break
    else:
        raise AssertionError(f"there is no end to it: {due} {placed}")
    for job in cluster.state.jobs.values():
        assert not job.is_live or job.stopping is None, f"{job.id} stops for ever"
        for replica in job.replicas if job.is_live else ():
            assert not replica.others, f"of {job.id}.{replica.index} several copies go on: {replica}"
            waits = replica.assignment is None and replica.outcome is None
            assert not waits or replica.index in job.queueing.waiting_replicas(), (
                f"nobody places {job.id}.{replica.index}"
            )
