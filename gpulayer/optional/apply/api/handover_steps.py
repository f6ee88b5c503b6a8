"""Decide which step of each handover an apply can make now. optional/apply/core/handovers.py has the rules."""

from collections.abc import Collection, Iterator, Sequence
from functools import partial
from itertools import groupby
from typing import NamedTuple

from msgspec.structs import replace
from starlette.requests import Request

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.components.weights import PULL_SECONDS_MAX, Pull, holds
from gpulayer.api.http.request_context import node_of, view_of
from gpulayer.core.cluster.commands import Command, ScaleJob
from gpulayer.core.cluster.instances import with_job
from gpulayer.core.placement.plan import Plan
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.scheduling.pool import measured_start
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.optional.apply.core.description import Change, Wanted, merged
from gpulayer.optional.apply.core.handovers import (
    Claims,
    Handover,
    Room,
    first_step,
    handovers,
    in_order,
    room_from,
    unable_to_start,
)
from gpulayer.runtime.drive import now
from gpulayer.wire.api.responses.administration import HandoverJson


class Step(NamedTuple):
    handover: Handover
    is_due: bool
    """Whether the old services stop now."""
    stops_first: bool = False
    room: Room = Room()

    @property
    def together(self) -> Handover | None:
        """The objects that change in one entry now, which also keeps the room."""
        if self.is_due:
            return self.handover
        if self.stops_first or not self.room.claims:
            return None
        return Handover(self.room.givers, self.handover.new, frozenset())


class ChangeGroup(NamedTuple):
    """Changes that are committed without a pause between them."""

    changes: Sequence[Change]
    commands: Sequence[Command]


def steps_of(request: Request, before: ClusterState, after: ClusterState, pruned: Collection[JobId]) -> list[Step]:
    """`after` is the trial state with all changes."""
    found = handovers(before, after, pruned)
    others = set(pruned).difference(*(each.old for each in found))
    beside = after
    for id in pruned if found else ():
        beside = with_job(beside, before.jobs[id])
    steps = []
    for handover in found:
        if all(_can_take_over(request, before, after.jobs[id]) for id in handover.new):
            room = room_from(beside, handover.old, handover.new, partial(_plan, node_of(request)))
            steps.append(Step(handover, is_due=True, room=room))
        else:
            steps.append(_step_before_readiness(node_of(request), beside, handover, others))
        others -= steps[-1].room.givers
    return steps


def _step_before_readiness(node: NodeFacade, state: ClusterState, handover: Handover, others: set[JobId]) -> Step:
    """`others` are the pruned services that belong to no handover. `state` has them, the old ones and the new ones."""
    plan = partial(_plan, node)
    unable = unable_to_start(state, handover.new, plan)
    room = room_from(state, others, handover.new, plan)
    if unable <= room.takers:
        return Step(handover, is_due=False, room=room)
    room = room_from(state, others | handover.old, handover.new, plan)
    if not unable <= room.takers:
        return Step(handover, is_due=False)  # stopping the old services would gain nothing
    # They keep serving during the download.
    has_weights = not any(_missing_weights(state, room.claims))
    return Step(handover._replace(old=handover.old | room.givers), is_due=has_weights, stops_first=True, room=room)


def _plan(node: NodeFacade, state: ClusterState, only: Collection[NodeId] | None) -> Plan:
    closed = {} if only is None else dict.fromkeys(state.nodes.keys() - only, "not part of this trial")
    return node.planner.plan(state, {**node.closed_nodes.now(), **closed}, why_of=())


def _can_take_over(request: Request, before: ClusterState, job: Job) -> bool:
    if job.id not in before.jobs or job.rollout is not None:
        return False
    if job.is_idle:
        return measured_start(job) is not None
    # Replicas that have no place yet may be waiting for the old service's room.
    states = {each.state for each in view_of(request).view(before.jobs[job.id]).replicas}
    return states - {"waiting"} == {"ready"}


def _missing_weights(state: ClusterState, claims: Claims) -> Iterator[tuple[Job, str, NodeId]]:
    for id, claim in claims:
        job = state.jobs[id]
        yield from (
            (job, each, claim.node) for each in job.spec.requirements.weights if not holds(state, claim.node, each)
        )


def wanted_now(state: ClusterState, wanted: Sequence[Wanted], steps: Sequence[Step]) -> list[Wanted]:
    """Return the objects without the second steps that are not due, and with the first steps in their place."""
    waiting = [each.handover for each in steps if not each.is_due]
    found = [each for each in wanted if not any(handover.has(each) for handover in waiting)]
    found += [each for handover in waiting for each in first_step(state, handover, wanted)]
    return in_order(found, [each.together for each in steps if each.together is not None])


def entries_of(changes: Sequence[Change], steps: Sequence[Step]) -> Iterator[ChangeGroup]:
    def step_of(change: Change) -> Step | None:
        return next((each for each in steps if each.together is not None and each.together.has(change.wanted)), None)

    for step, run in groupby(changes, step_of):
        together = list(run)
        if step is None:
            yield from (ChangeGroup([each], each.commands) for each in together)
        else:
            command = merged([command for each in together for command in each.commands])
            yield ChangeGroup(together, [replace(command, claims=step.room.claims)])


async def prepare(node: NodeFacade, step: Step) -> None:
    """Do what a handover that is not due would otherwise wait for indefinitely."""
    state = node.cluster.state
    pulls = node.weight_directory.pulls
    claims = tuple(each for each in step.room.claims if each[0] in state.jobs)
    for job, reference, node_id in _missing_weights(state, claims):
        nodes = frozenset([node_id]) | (pulls[reference].nodes if reference in pulls else frozenset())
        pulls[reference] = Pull(job.owner, job.spec.requirements.user is not None, nodes, now() + PULL_SECONDS_MAX)
        node.changes.notify()
    for job in (state.jobs[id] for id in sorted(step.handover.new) if id in state.jobs):
        # A service whose first start has failed is at zero, and no request can reach it yet.
        if job.is_live and job.is_idle and measured_start(job) is None:
            await node.cluster.propose(ScaleJob(job=job.id, replicas=1))


def step_to_json(state: ClusterState, step: Step, wanted: Sequence[Wanted]) -> HandoverJson:
    paths = {each.id: each.path for each in wanted if each.kind == "services"}
    return {
        "old": sorted(paths[id] for id in step.handover.old),
        # A route can also move to a service that the files do not describe.
        "new": sorted(paths.get(id) or f"services.{state.jobs[id].name}" for id in step.handover.new),
        "job_ids": sorted(id for id in step.handover.new if id in state.jobs),
        "stops_first": step.stops_first,
        "is_due": step.is_due,
    }
