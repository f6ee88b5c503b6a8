"""The oracle's own table of who gives up room for whom, and what follows from it for one state.

The rule leaves the planner some freedom, so each question is asked at one of four horizons. A property demands only
what the narrower reading grants, and forbids only what the wider one excludes.
"""

from enum import IntEnum
from functools import cached_property

from msgspec.structs import replace

from gpulayer.core.placement.plan import Planner
from gpulayer.model.jobs.replicas.replica import DeviceShare
from tests.sim.life import fit

_PLANNER = Planner()


class Horizon(IntEnum):
    PROMPT = 0
    """Instances that are stopping, or that the need must stop: there is no time limit that it could wait for."""
    SURE = 1
    """Also all batch work, which ends by itself."""
    ALLOWED = 2
    """Also what the rule permits but does not promise: moves, and replicas in the middle of a change."""
    EVER = 3
    """Also replicas above their minimum of any priority, which stop when their traffic ends."""


def is_woken(job):
    """Return whether a service has no replica, and is only waiting because of a request."""
    return job.spec.kind == "service" and job.spec.min_replicas == 0 and not _has_replica(job) and job.scaling.is_waking


def _has_replica(job):
    return any(replica.assignment is not None for replica in job.replicas)


def is_preemptible_batch(job):
    return job.spec.kind == "batch" and job.spec.preemptible


def outranks(job, other):
    if job.spec.priority != other.spec.priority:
        return job.spec.priority > other.spec.priority
    return is_woken(job) and is_preemptible_batch(other)


def minimum(job):
    if not job.spec.is_autoscaled:
        return job.size
    return 1 if job.spec.min_replicas is None else job.spec.min_replicas


def is_stopping(job, copy):
    return copy.withdrawn is not None or job.stopping is not None or job.replica(copy.replica.index).outcome is not None


def kept_rooms(job):
    """Return the rooms that the state keeps for a job: () if only room in its owner's limits, None if nothing."""
    # The claim of one rank, which a group has kept from before a lost host, holds nothing.
    is_partial = job.spec.nodes is not None and len(job.claims) < job.spec.nodes and job.reservation is not None
    if job.claims and not is_partial:
        return job.claims
    return job.reservation.rooms if job.reservation is not None and job.queueing.waiting_replicas() else None


class Scene:
    """Answers questions about one replicated state."""

    def __init__(self, state):
        self.state = state
        self.instances = state.instances()
        self.needs = [job for job in state.live_jobs() if job.queueing.waiting_replicas()]
        self._running = [job for job in state.job_table.active.values() if any(each.instances for each in job.replicas)]
        self._answers = {}

    def can_start(self, job, horizon, rooms=None, beside=(), gone=()):
        """Return whether a need fits once the instances are gone that release their room within the horizon.

        With `rooms` it must fit there, and with an empty tuple only in its owner's limits. `beside` stay in any case,
        and `gone` leave in any case.
        """
        key = job.id, horizon, rooms, tuple(beside), tuple(gone)
        if key not in self._answers:
            fixed, choices = self._staying(job, horizon)
            settled = [*beside, *gone]
            remainders = fit.remainders(fixed, choices)
            left = ([*beside, *(each for each in copies if each not in settled)] for copies in remainders)
            self._answers[key] = any(self._fits(job, copies, horizon, rooms) for copies in left)
        return self._answers[key]

    @cached_property
    def _model_rooms(self):
        draft = _PLANNER.draft(self.state, {})
        rooms = draft.reservations.model_rooms
        return {
            job.id: [each for node in sorted(rooms.nodes) for each in rooms.binding(job, node)] for job in self.needs
        }

    @cached_property
    def nodes_with_kept_room(self):
        of_models = _PLANNER.draft(self.state, {}).reservations.model_rooms.nodes
        return of_models | {room.node for job in self.state.live_jobs() for room in kept_rooms(job) or ()}

    def left_for_models(self, job, copies=()):
        """Return the room that a need must leave. The planner may choose where; test_model_room.py checks how much.

        The CPUs and memory of `copies` are part of it if they are a model's own, or if the model can stop them.
        """
        found = []
        present = {copy.id for copy in copies}
        for room in self._model_rooms.get(job.id, []):
            # The models of one node share their CPUs and memory, unless they are used together.
            counted = [other for other in found if other.node == room.stand_in.node]
            counted += (each for each in room.sharers if each.id in present)
            cpus_milli = max(0, sum(one.cpus_milli for one in room.taken) - sum(one.cpus_milli for one in counted))
            memory_mib = max(0, sum(one.memory_mib for one in room.taken) - sum(one.memory_mib for one in counted))
            found.append(replace(room.stand_in, cpus_milli=cpus_milli, memory_mib=memory_mib))
        return found

    @cached_property
    def spared_models(self):
        limited = [job for job in self.needs if fit.limits(self.state, job.owner)]
        owners = _PLANNER.draft(self.state, {}).owners if limited else None
        return {job.id: owners.spared_model(job) for job in limited}

    def is_within_limits(self, job, copies):
        """Count the part of its owner's limits that a need must leave for a model as taken."""
        model = self.spared_models.get(job.id)
        if model is not None and not any(copy.replica.job == model.id for copy in copies):
            share = DeviceShare(uuid="", milli=model.spec.requirements.gpus_milli)
            copies = [*copies, *[model.assignment_on("", (share,))] * model.spec.ranks]
        return fit.is_within_limits(self.state, job, copies)

    def stopped_for(self, job):
        """Return the replicas that a need is certain to stop, because it cannot take its kept place beside them."""
        rooms = kept_rooms(job)
        if not rooms or not self.can_start(job, Horizon.SURE, rooms):
            return []
        replicas = (copy for copy in self.instances if self.state.jobs[copy.replica.job].spec.kind == "service")
        return [copy for copy in replicas if not self.can_start(job, Horizon.SURE, rooms, [copy])]

    def could_use(self, job, node):
        """Return whether the rule allows one rank of a need to get room on this node."""
        for copies in fit.remainders(*self._staying(job, Horizon.ALLOWED)):
            fixed = [copy for copy in copies if not self._may_move(copy, job)]
            if node in fit.nodes_with_room(self.state, job, fixed):
                return True
        return False

    def _fits(self, job, copies, horizon, rooms):
        if horizon <= Horizon.SURE:
            # Nothing is promised to a guest.
            borrowed = [
                node.name for id, node in self.state.nodes.items() if fit.tenure(self.state, job, id) == "borrowed"
            ]
            if borrowed:
                job = replace(job, spec=replace(job.spec, exclude_node=(*job.spec.exclude_node, *borrowed)))
            # A model that runs in its own room does not count twice.
            running = {(copy.replica.job, copy.node, copy.devices) for copy in copies}
            kept = [
                replace(each, devices=()) if (each.replica.job, each.node, each.devices) in running else each
                for each in self.left_for_models(job, copies)
            ]
            return fit.fits_nodes(self.state, job, [*copies, *kept], rooms) and self.is_within_limits(job, copies)
        # A replacement that the cluster forces may exceed its owner's limits.
        is_replacement = any(copy.replica.job == job.id and copy.leaving for copy in self.instances)
        is_restart = any(claim.is_restart for claim in job.claims)
        if not (is_replacement or is_restart or fit.is_within_limits(self.state, job, copies)):
            return False
        if rooms == ():
            return True
        movable = [copy for copy in copies if self._may_move(copy, job)]
        nodes = {room.node for room in rooms} if rooms else None
        return fit.fits_after_moves(self.state, job, copies, movable, nodes)

    def _may_move(self, copy, need):
        spec = self.state.jobs[copy.replica.job].spec
        return copy.replica.job != need.id and spec.is_disposable and not spec.node and not spec.nodes

    def _staying(self, need, horizon):
        """Return the instances that stay, and the services of which only some replicas stay."""
        fixed, choices = [], []
        for job in self._running:
            copies = [copy for each in job.replicas for copy in each.instances if not is_stopping(job, copy)]
            guests = [copy for copy in copies if fit.is_guest_of(self.state, need, job, copy)]
            copies = [copy for copy in copies if copy not in guests]
            if job.spec.kind == "service" and job.spec.preemptible and horizon >= Horizon.ALLOWED:
                copies = [copy for copy in copies if not (outranks(need, job) or copy.borrowed_from == need.id)]
            if job.spec.kind == "batch":
                fixed += (copy for copy in copies if not _batch_releases(job, copy, need, horizon))
                continue
            leaving = [copy for copy in copies if copy.leaving]
            if horizon >= Horizon.ALLOWED:
                copies = [copy for copy in copies if not copy.leaving]
            by_replica = {}
            for copy in copies:
                by_replica.setdefault((job.head_of(copy.replica.index), copy.attempt), []).append(copy)
            replicas = list(by_replica.values())
            yielding = _yielding(job, replicas, need, horizon)
            if horizon == Horizon.EVER:
                # A replica that is between two nodes counts toward the minimum, and nobody knows yet where it will be.
                between = {job.head_of(copy.replica.index) for copy in leaving} - {head for head, _ in by_replica}
                yielding = max(yielding, len(replicas) + len(between) - minimum(job))
            if yielding < len(replicas):
                choices.append((replicas, len(replicas) - yielding))
        return fixed, choices


def _batch_releases(job, copy, need, horizon):
    if horizon > Horizon.PROMPT:
        return True
    may_preempt = job.spec.preemptible and job.id != need.id and (outranks(need, job) or copy.borrowed_from == need.id)
    return may_preempt and job.spec.timeout_seconds is None


def _yielding(job, replicas, need, horizon):
    """Return how many of a service's replicas release their room."""
    above_minimum = max(0, len(replicas) - minimum(job))
    if horizon == Horizon.EVER:
        return above_minimum
    if job.id == need.id:
        return 0
    is_changing = job.rollout is not None or any(copy.leaving for replica in replicas for copy in replica)
    if is_changing and horizon <= Horizon.SURE:
        return 0
    if job.spec.priority < need.spec.priority:
        return above_minimum
    if job.spec.priority == need.spec.priority:
        # These needs take a replica of their own priority only while it is unused.
        is_modest = is_preemptible_batch(need) or (need.spec.kind == "service" and _has_replica(need))
        if horizon == Horizon.ALLOWED or not is_modest:
            return above_minimum
    borrowed = sum(replica[0].borrowed_from == need.id for replica in replicas)
    # A spare replica may be needed again at any moment, so nothing is promised for it.
    return min(above_minimum, borrowed + (job.scaling.spare if horizon == Horizon.ALLOWED else 0))
