"""Commit a plan: validate each placement against the current state, and drop those that no longer hold.

The leader computes a *plan* (core/placement/plan.py) from the state at log index `based_on`, and proposes it as
CommitPlan. Other entries may commit first. So this module checks again that no device is booked twice (P3 in
docs/contributing/architecture.md), and that no attempt is placed twice (P4). For example, a plan places a.0 on gpu1 and
b.0 on gpu2, and gpu2 is cordoned meanwhile. a.0 gets its instance, and b.0 is *dropped*: it waits for the next plan.

A *gang*, the ranks of a job with `--nodes`, is placed whole or not at all. After the placements, `_make_room` applies
what the plan does for waiting jobs: preemptions, *claims* on the room that these free, and *reservations* of room that
will be free later.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Container, Mapping
from dataclasses import dataclass, field
from functools import reduce

from msgspec.structs import replace

from gpulayer.core.cluster import commands as cmd
from gpulayer.core.cluster.access import uids
from gpulayer.core.cluster.applied import Accepted, Applied, event_of, rejected
from gpulayer.core.cluster.checkpoints import checkpoints
from gpulayer.core.cluster.instances import with_job, with_primary, with_replica
from gpulayer.core.cluster.jobs import gates
from gpulayer.core.cluster.jobs.gangs import free_master_port, master_port_of, with_rendezvous
from gpulayer.core.cluster.jobs.job_warnings import with_inherited_warnings
from gpulayer.core.cluster.jobs.requeues import directories_for
from gpulayer.core.cluster.scheduling import making_room
from gpulayer.core.cluster.scheduling.claims import trimmed
from gpulayer.core.cluster.scheduling.preemption import has_quota_after, preempt
from gpulayer.core.cluster.services import directories
from gpulayer.model import history
from gpulayer.model.access.port_switches import may_use_loopback, starts_on_loopback
from gpulayer.model.ids import JobId, NodeId, ReplicaId
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.jobs.requirements import Requirements
from gpulayer.model.nodes.node import Node, excluded_by
from gpulayer.model.scheduling import guests
from gpulayer.model.scheduling.canaries import as_placed_for
from gpulayer.model.scheduling.memory_policy import is_limited_by_policy
from gpulayer.model.scheduling.quota import has_limits, held_by_owner, is_exempt, limits_of
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.event import Event
from gpulayer.model.state.hosts import required_node
from gpulayer.model.state.replicas import Replica
from gpulayer.model.state.stored_job import Claim, without_claims
from gpulayer.model.units import MILLI, format_gpus


@dataclass(slots=True)
class _Held:
    """The resources assigned on each node, updated while a plan's placements are validated."""

    gpu_milli: Counter[tuple[NodeId, str]] = field(default_factory=Counter)
    cpus_milli: Counter[NodeId] = field(default_factory=Counter)
    memory_mib: Counter[NodeId] = field(default_factory=Counter)
    disk_mib: Counter[NodeId] = field(default_factory=Counter)
    replicas: Counter[tuple[NodeId, JobId]] = field(default_factory=Counter)
    ports: defaultdict[NodeId, set[int]] = field(default_factory=lambda: defaultdict(set))
    used: set[NodeId] = field(default_factory=set)
    exclusive: set[NodeId] = field(default_factory=set)
    by_owner: Counter[str] = field(default_factory=Counter)
    """GPUs in the whole cluster. Only valid for owners with a quota."""

    def add(self, assignment: Assignment) -> None:
        for share in assignment.devices:
            self.gpu_milli[assignment.node, share.uuid] += share.milli
        self.ports[assignment.node].add(master_port_of(assignment))
        self.cpus_milli[assignment.node] += assignment.cpus_milli
        self.memory_mib[assignment.node] += assignment.memory_mib
        self.disk_mib[assignment.node] += assignment.disk_mib
        self.used.add(assignment.node)
        if assignment.is_exclusive:
            self.exclusive.add(assignment.node)
        # A leaving instance does not count, so that its replacement may use another GPU on the same node.
        if not assignment.leaving:
            self.replicas[assignment.node, assignment.replica.job] += 1


def _held(state: ClusterState, nodes: Container[NodeId]) -> _Held:
    held = _Held(by_owner=held_by_owner(state) if has_limits(state) else Counter())
    for instance in state.instances():
        if instance.node in nodes:
            held.add(instance)
    return held


def commit_plan(state: ClusterState, command: cmd.CommitPlan) -> Applied:
    if not 0 <= command.based_on < state.index:
        return rejected(
            state, "invalid_request", f"the plan is based on index {command.based_on}, but the log is at {state.index}"
        )
    if command.based_on < state.claimed_at:  # room was claimed outside a plan, and this plan may have given it away
        return Applied(state=replace(state, planned_at=command.based_on), result=Accepted(dropped=command.placements))
    state = uids.with_allotted(state, (placement.job for placement in command.placements))
    held = _held(state, {placement.node for placement in command.placements})
    changed, dropped, events = _placed_replicas(state, command, held)
    broken = {placement.job for placement in dropped} & set(command.together) & changed.keys()
    broken |= {id for id, replicas in changed.items() if not _are_whole_gangs(state.jobs[id], replicas)}
    if broken:
        return _commit_without(state, command, broken)
    for id, replicas in changed.items():
        placed = [each for each in command.placements if each.job == id and each not in dropped]
        job = with_inherited_warnings(state, state.jobs[id], replicas)
        state = with_job(state, _as_placed(state, job, replicas, placed))
    for placement in (each for each in command.placements if each.displaces and each not in dropped):
        state, announced = making_room.displace(state, state.jobs[placement.job], placement.displaces)
        events += announced
    state, made_room = _make_room(state, command, held)
    return Applied(
        state=replace(state, planned_at=command.based_on),
        result=Accepted(dropped=tuple(dropped)),
        events=(*events, *made_room),
    )


def _placed_replicas(
    state: ClusterState, command: cmd.CommitPlan, held: _Held
) -> tuple[dict[JobId, dict[int, Replica]], list[cmd.Placement], list[Event]]:
    """Return the replicas with their new instances, the placements that no longer hold, and the events."""
    changed: dict[JobId, dict[int, Replica]] = {}
    waiting: dict[JobId, frozenset[int]] = {}
    dropped = []
    events = []
    for placement in command.placements:
        job = state.jobs.get(placement.job)
        node = state.nodes.get(placement.node)
        replicas = changed.get(placement.job, {})
        if job is not None and job.id not in waiting:
            waiting[job.id] = frozenset(job.queueing.waiting_replicas())
        job = job and as_placed_for(job, placement.replica)
        if job is None or node is None or not _still_holds(placement, job, replicas, node, held, waiting[job.id]):
            dropped.append(placement)
            continue
        replica = replicas.get(placement.replica) or job.replica(placement.replica)
        milli = sum(share.milli for share in placement.devices)
        is_bound_elsewhere = required_node(state, job, replica) not in (None, node.id)
        # A batch job's update has no new revision.
        is_barred = guests.is_barred(state, job, node.name)
        if is_bound_elsewhere or is_barred or not _is_within_quota(state, job, replica, held, milli):
            dropped.append(placement)
            continue
        assignment = gates.awaiting_files(state, job, _assignment(placement, job, replica, state))
        assignment = guests.as_placed(state, job, assignment)
        is_alone = job.spec.kind == "batch" and job.spec.nodes is None
        if is_alone and assignment.devices and history.gives_each_batch_a_master_port(state):
            assignment = replace(assignment, master_port=free_master_port(state, held.ports[node.id]))
        held.add(assignment)
        held.by_owner[job.owner] += milli
        changed[job.id] = replicas
        replicas[placement.replica] = _with_instance(state, replica, placement, assignment)
        events.append(_assigned_event(state, job, assignment, node))
    return changed, dropped, events


def _with_instance(state: ClusterState, replica: Replica, placement: cmd.Placement, assignment: Assignment) -> Replica:
    replica = replace(replica, attempts=placement.attempt, weighed=placement.weighed, carried_restarts=0)
    if replica.assignment is None:
        return with_primary(replica, assignment)
    # This is a move: the old instance keeps running until the new one is ready.
    last_attempt = replica.assignment.attempt if history.records_last_attempts(state) else 0
    moving = replace(replica, others=(*replica.others, assignment), last_attempt=last_attempt)
    return moving if replica.next_start is None else directories.stopped_for_move(moving, replica.assignment)


def _commit_without(state: ClusterState, command: cmd.CommitPlan, broken: Container[JobId]) -> Applied:
    """Commit a plan without the jobs that must start together and of which a part no longer holds."""
    rest = tuple(placement for placement in command.placements if placement.job not in broken)
    made = commit_plan(state, replace(command, placements=rest))
    assert isinstance(made.result, Accepted)
    gone = tuple(placement for placement in command.placements if placement.job in broken)
    return replace(made, result=Accepted(dropped=made.result.dropped + gone))


def _as_placed(state: ClusterState, job: Job, replicas: Mapping[int, Replica], placed: list[cmd.Placement]) -> Job:
    """Return the job with these replicas, and without the claims and the reservation that they have used."""
    if uids.gets_created_account(state, job):
        job = replace(job, gets_created_account=True)
    job = _with_replicas(job, replicas)
    if job.claims:
        job = trimmed(replace(job, claims=_unused_claims(state, job, placed)))
    if history.has_reservations(state):
        job = replace(job, reservation=None, turn_at_utc=state.time_utc)
    for first in sorted(replicas)[:: job.spec.nodes] if job.spec.nodes else ():
        job = with_rendezvous(state, job, first)
    return job


def _unused_claims(state: ClusterState, job: Job, placed: list[cmd.Placement]) -> tuple[Claim, ...]:
    """On a team's host, a placement uses up the claim on its own devices, and not just the first on its node.

    A claim that remained on a taken device would hide which room is still awaited. That room could then be kept for a
    model, and a guest would have been stopped for nothing.
    """
    claims = list(job.claims)
    nodes = []
    for each in placed:
        same = [claim for claim in claims if (claim.node, claim.devices) == (each.node, each.devices)]
        if same and state.nodes[each.node].name in state.team_hosts:
            claims.remove(same[0])
        else:
            nodes.append(each.node)
    return without_claims(claims, nodes)


def _make_room(state: ClusterState, command: cmd.CommitPlan, held: _Held) -> tuple[ClusterState, list[Event]]:
    """Apply what a plan does for the jobs that still wait: its stops, claims and reservations."""
    stuck = {id for id in {each.job for each in command.preemptions} if _waits_for_quota(state, id, held, command)}
    state, preempted = preempt(state, [each for each in command.preemptions if each.job not in stuck], command.claims)
    events = list(preempted)
    for clearing in command.clearings:
        cleared = making_room.clear(state, clearing)  # one that is rejected changes nothing
        state = cleared.state
        events += cleared.events
    for lapsed in (each for each in command.lapsed if each.job in state.jobs):
        job = state.jobs[lapsed.job]
        state = with_job(state, replace(job, claims=tuple(each for each in job.claims if each != lapsed.claim)))
    for reservation in command.reservations:
        state, announced = making_room.reserve(state, reservation)
        events += announced
    return state, events


def _are_whole_gangs(job: Job, placed: Collection[int]) -> bool:
    size = job.spec.nodes
    return size is None or set(Counter(index // size for index in placed).values()) == {size}


def _is_within_quota(state: ClusterState, job: Job, replica: Replica, held: _Held, milli: int) -> bool:
    quota = limits_of(state, job.owner).get("gpus_milli")
    return quota is None or not milli or held.by_owner[job.owner] + milli <= quota or is_exempt(state, job, replica)


def _waits_for_quota(state: ClusterState, id: JobId, held: _Held, plan: cmd.CommitPlan) -> bool:
    """Return whether room would be of no use to a job, because its quota has shrunk since the plan was made."""
    job = state.jobs.get(id)
    if job is None or "gpus_milli" not in limits_of(state, job.owner):
        return False
    if any(each.job == id for each in plan.claims):
        victims = (each.victim for each in plan.preemptions if each.job == id)
        return not has_quota_after(state, job, victims)
    waiting = job.queueing.waiting_replicas()
    milli = min(len(waiting), job.at_once) * job.spec.requirements.gpus_milli
    return not any(_is_within_quota(state, job, job.replica(index), held, milli) for index in waiting)


def _with_replicas(job: Job, changed: Mapping[int, Replica]) -> Job:
    if job.tasks is None:
        return replace(job, replicas=tuple(changed.get(each.index, each) for each in job.replicas))
    return reduce(with_replica, changed.values(), job)


def _still_holds(
    placement: cmd.Placement,
    job: Job,
    replicas: Mapping[int, Replica],
    node: Node,
    held: _Held,
    waiting: frozenset[int],
) -> bool:
    """Return whether a placement is still safe (P3, P4) in the current state.

    Models and labels are left to the planner: ignoring them would waste a device, but never double-book it.
    """
    if job.outcome is not None or job.stopping is not None or job.revision != placement.revision:
        return False
    if node.closed or node.lost_at_utc is not None:
        return False
    if placement.replica not in waiting:
        return False
    if placement.attempt != job.next_attempt(replicas.get(placement.replica) or job.replica(placement.replica)):
        return False
    if not job.spec.shares_nodes and held.replicas[node.id, job.id]:
        return False
    needs = job.spec.requirements
    if node.id in (held.used if needs.exclusive else held.exclusive):
        return False
    capabilities = node.capabilities
    if needs.cpus_milli and needs.cpus_milli > capabilities.cpus_milli - held.cpus_milli[node.id]:
        return False
    if needs.memory_mib and needs.memory_mib > capabilities.memory_mib - held.memory_mib[node.id]:
        return False
    if needs.disk_mib and needs.disk_mib > capabilities.disk_usable_mib - held.disk_mib[node.id]:
        return False
    return _devices_hold(placement, needs, node, held)


def _devices_hold(placement: cmd.Placement, needs: Requirements, node: Node, held: _Held) -> bool:
    milli = max(needs.gpus_milli, len(placement.devices) * MILLI) if needs.exclusive else needs.gpus_milli
    wanted = [MILLI] * (milli // MILLI) if milli >= MILLI else [milli]
    if [share.milli for share in placement.devices] != ([] if milli == 0 else wanted):
        return False
    if len({share.uuid for share in placement.devices}) != len(placement.devices):
        return False
    accelerators = node.capabilities.accelerators
    usable = {device.uuid: 0 if node.blocked(device) else device.usable_milli for device in accelerators}
    together = {share.uuid for share in placement.devices}
    for share in placement.devices:
        if held.gpu_milli[node.id, share.uuid] + share.milli > usable.get(share.uuid, 0):
            return False
        if any(uuid in together or held.gpu_milli[node.id, uuid] for uuid in excluded_by(share.uuid, accelerators)):
            return False
    return True


def _assignment(placement: cmd.Placement, job: Job, replica: Replica, state: ClusterState) -> Assignment:
    inherits = directories.to_inherit(state, job, replica, placement.node)
    return Assignment(
        replica=ReplicaId(job.id, placement.replica),
        attempt=placement.attempt,
        node=placement.node,
        revision=placement.revision,
        devices=placement.devices,
        cpus_milli=job.spec.requirements.cpus_milli,
        memory_mib=job.spec.requirements.memory_mib,
        disk_mib=job.spec.requirements.disk_mib,
        is_exclusive=job.spec.requirements.exclusive,
        restart_serial=replica.restart_serial,
        carried_restarts=replica.carried_restarts,
        placed_at_utc=state.time_utc if history.records_placement_times(state) else 0.0,
        borrowed_from=placement.borrowed_from,
        planned_save_seconds=placement.planned_save_seconds,
        gate=gates.first_state(state, job, replica),
        sandbox_mib_max=int(state.policy.limit(job.owner, "max_sandbox_mib") or 0),
        checkpoints=checkpoints.sources(state, replica, placement.node),
        is_on_loopback=placement.closing == "loopback" or starts_on_loopback(state, job),
        may_use_loopback=placement.closing == "filter" or may_use_loopback(state, job),
        must_be_closed=bool(placement.closing),
        account_offer=uids.offer_for(state, job),
        counted_limit_mib=job.spec.requirements.counted_limit_mib,
        is_limited_by_policy=is_limited_by_policy(state, job),
        requeued_from=directories_for(job, replica, placement.node) if inherits is None else (),
        inherits=inherits,
        load=None if replica.next_start is None else replica.next_start.load,
    )


def _assigned_event(state: ClusterState, job: Job, assignment: Assignment, node: Node) -> Event:
    gpus = sum(share.milli for share in assignment.devices)
    with_gpus = f" with {format_gpus(gpus)} GPU{'s' if gpus > MILLI else ''}" if gpus else ""
    return event_of(
        state,
        "replica.assigned",
        f"{job.name}.{assignment.replica.index} placed on {node.name}{with_gpus}",
        job=job.id,
        replica=assignment.replica.index,
        node=node.name,
        data=(
            ("attempt", str(assignment.attempt)),
            ("devices", ",".join(f"{share.uuid}:{share.milli}" for share in assignment.devices)),
        ),
    )
