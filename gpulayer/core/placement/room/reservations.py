"""Keep reserved places from later needs during one plan, and lend them to work that cannot delay their jobs.

A reservation is a set of devices, with the CPUs, memory and disk of its ranks, and their part of the owner's limits. It
withholds only what its job will not get from the instances that it waits for, so the rest of a node stays usable.
A reservation may queue behind an older one for the same room, or a large job would wait for ever behind small ones.

For example, a training reserves both GPUs of gpu1. One is idle, and the other is free in an hour. A job with a time
limit of ten minutes may *borrow* the idle GPU. For a job without a limit, the reservation *binds*, and `usable` leaves
that GPU out. A *stand-in* is an instance with attempt 0, which stands for a waiting job as it will be placed.

A plan goes through the priorities from the highest, and learns each one's reservations when it gets there. Every
reservation that is known therefore has at least the priority of the job whose turn it is.
"""

from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from gpulayer.core.placement.cluster.index import Index
from gpulayer.core.placement.cluster.queue import run_seconds_max
from gpulayer.core.placement.fitting.fit import Free
from gpulayer.core.placement.room.model_rooms import ModelRoom, ModelRooms
from gpulayer.core.placement.room.needs import is_preemptible_batch
from gpulayer.core.placement.room.places import Place, start_by_utc
from gpulayer.core.placement.room.releases import HANDOVER_SECONDS, UNKNOWN, Release
from gpulayer.model.ids import AttemptId, JobId, NodeId
from gpulayer.model.jobs.files.save_time import extra_seconds
from gpulayer.model.jobs.replicas.replica import Assignment, DeviceShare
from gpulayer.model.scheduling.pool import start_seconds, would_be_surplus
from gpulayer.model.scheduling.quota import Limited
from gpulayer.model.state.cluster import Job

NO_NODE = NodeId("")
"""Where the room of a reservation is that keeps only a part of its owner's limits."""
# Where nobody knows when a reserved place will be free, a job may use it if its time limit and its stop
# together take at most this long. That admits `--timeout 10m`.
SHORT_SECONDS = 660.0
# Work that can be stopped gets reserved room only if it can be useful for this long.
LOAN_SECONDS_MIN = 60.0


class PlannedReservation:
    """One reservation, as a plan sees it."""

    def __init__(self, job: Job, ranks: int, place: Place, now_utc: float) -> None:
        self.job = job
        self.ranks = ranks
        self.place = place
        self._now_utc = now_utc
        self.awaited = {instance.id: instance for release in place.releases for instance in release.instances}
        self.rooms: dict[NodeId, list[Assignment]] = {}
        for spot in place.spots:
            self.rooms.setdefault(spot.node, []).append(job.assignment_on(spot.node, spot.devices))
        self.needed_at_utc = _needed_at_utc(place, now_utc)
        """From when its job may need the room, or UNKNOWN."""
        self.start_by_utc = start_by_utc(place.releases, job.id, now_utc) if place.spots else UNKNOWN
        self.after = {release.job.id for release in place.releases if release.is_queued}
        """The waiting jobs that get its room first."""

    def binds(self, job: Job) -> bool:
        outranks = (
            job.scaling.is_waking and is_preemptible_batch(self.job) and job.spec.priority == self.job.spec.priority
        )
        return job.id != self.job.id and job.id not in self.after and not outranks

    def borrows_from(self, job: Job) -> bool:
        """Return whether it may count on the part of their owner's limits that `job` has reserved before it."""
        own, other = self.job.reservation, job.reservation
        if own is None or other is None or own.since_utc <= other.since_utc:
            return False
        return self.job.spec.priority == job.spec.priority and would_be_surplus(self.job)

    def stop_queuing_behind(self, job: JobId) -> None:
        """The job may have been placed on other devices than expected, so its stand-ins no longer free anything."""
        if job in self.after:
            self.after.remove(job)
            self.awaited = {id: each for id, each in self.awaited.items() if id.replica.job != job or each.attempt}

    @property
    def loan_seconds(self) -> float:
        """The longest that a borrower with a time limit may run, including its stop."""
        if self.needed_at_utc == UNKNOWN:
            return SHORT_SECONDS
        return self.needed_at_utc - self._now_utc - HANDOVER_SECONDS

    def ends_in_time(self, job: Job) -> bool:
        seconds = run_seconds_max(job)
        return seconds is not None and seconds <= self.loan_seconds

    def lends_without_recall(self, job: Job) -> bool:
        return self.ends_in_time(job) or self._lends_within_token(job)

    def _lends_within_token(self, job: Job) -> bool:
        """Let an agent's batch jobs use room that its own job waits for without a known start.

        Nobody watches an agent, so a GPU would otherwise stay idle all night. The loans end with the work that was in
        the way first. If the borrowers counted too, they could keep the room from other owners for ever.
        """
        if job.agent is None or job.spec.kind != "batch" or not self.job.principal.is_same(job.principal):
            return False
        since_utc = self._now_utc if self.job.reservation is None else self.job.reservation.since_utc
        endless = (each for each in self.place.releases if each.latest_utc == UNKNOWN and each.is_certain)
        return any(release.instances[0].placed_at_utc <= since_utc for release in endless)

    def could_recall(self, job: Job) -> bool:
        """Return whether a new replica of the job could be stopped when its room is needed, and be useful before."""
        if would_be_surplus(job):
            seconds = start_seconds(job) + job.spec.drain_seconds + job.spec.stop_seconds
        elif job.spec.preemptible:
            seconds = job.spec.stop_seconds
            # A job that was recalled early, to have time to save, would otherwise borrow that very time.
            if job.save_seconds_max and self.needed_at_utc != UNKNOWN and self._has_recalled(job):
                seconds += extra_seconds(job.spec, job.save_seconds_max)
        else:
            return False
        if self.needed_at_utc == UNKNOWN:
            return seconds <= SHORT_SECONDS
        return seconds + LOAN_SECONDS_MIN <= self.loan_seconds

    def _has_recalled(self, job: Job) -> bool:
        return any(replica.preempted_by == self.job.name for replica in job.replicas)

    def save_seconds(self, borrower: Job) -> float:
        """Return the time that the loan leaves for a borrower's last save."""
        if self.needed_at_utc == UNKNOWN:
            return borrower.save_seconds_max
        if self.ends_in_time(borrower):
            return self.loan_seconds - (run_seconds_max(borrower) or 0.0) + borrower.spec.stop_grace_seconds
        return max(0.0, self.loan_seconds - borrower.spec.stop_seconds) / 2

    def stand_ins(self) -> list[Assignment]:
        """Return an instance for each rank, as it will be placed."""
        if self.rooms:
            return [room for rooms in self.rooms.values() for room in rooms]
        share = DeviceShare(uuid="", milli=self.job.spec.requirements.gpus_milli)
        return [self.job.assignment_on(NO_NODE, (share,))] * self.ranks

    def without(self, gone: Collection[Release]) -> PlannedReservation:
        """Return the reservation as it would be if another job had these instances stopped."""
        ids = {instance.id for release in gone for instance in release.instances}
        spots = (
            spot._replace(releases=tuple(each for each in spot.releases if each.id not in ids))
            for spot in self.place.spots
        )
        for_limits = tuple(each for each in self.place.for_limits if each.id not in ids)
        return PlannedReservation(self.job, self.ranks, Place(tuple(spots), for_limits), self._now_utc)

    def withheld(self, resource: Limited) -> int:
        """Return how much of its owner's limit must stay unused for it."""
        freed = sum(release.frees(self.job.owner, resource) for release in self.place.releases)
        return max(0, self._needed(resource) - freed)

    def counted_on(self, resource: Limited) -> Iterator[Release]:
        """Yield the releases that give it its part of its owner's limit: the last ones, which it awaits anyway."""
        lacking = self._needed(resource)
        for release in sorted(self.place.releases, key=lambda each: -each.earliest_utc):
            if lacking > 0:
                lacking -= release.frees(self.job.owner, resource)
                yield release

    def _needed(self, resource: Limited) -> int:
        return int(getattr(self.job.spec.requirements, resource)) * self.ranks


class Access(NamedTuple):
    """One way for a job to use a node: it respects the reservations in `binding`, and borrows from the others."""

    binding: Sequence[PlannedReservation] = ()
    is_loan: bool = False
    lender: JobId | None = None
    """The job that may stop it."""
    passed: Collection[JobId] = ()
    """The jobs whose reservations do not bind it. Their room is not safe for those who queue behind them."""
    for_models: Sequence[ModelRoom] = ()


UNRESERVED = Access()


class Reservations:
    """Hides the reserved nodes in the index, whose groups know nothing of reservations."""

    def __init__(self, index: Index, model_rooms: ModelRooms) -> None:
        self.model_rooms = model_rooms
        self.by_job: dict[JobId, PlannedReservation] = {}
        self.by_node: dict[NodeId, list[PlannedReservation]] = {node: [] for node in sorted(model_rooms.nodes)}
        """Sorted by the time at which they are needed. A node stays listed, and hidden, until the plan ends."""
        self._index = index

    def add(self, reservation: PlannedReservation) -> None:
        # It also queues behind whatever those ahead of it queue behind.
        further_ahead = [self.by_job[id].after for id in reservation.after if id in self.by_job]
        reservation.after = reservation.after.union(*further_ahead)
        self.by_job[reservation.job.id] = reservation
        for node in reservation.rooms:
            self._index.hide(node)
            self.by_node[node] = sorted([*self.by_node.get(node, ()), reservation], key=_when_needed)

    def remove(self, job: Job) -> PlannedReservation | None:
        reservation = self.by_job.pop(job.id, None)
        for node in reservation.rooms if reservation is not None else ():
            self.by_node[node] = [each for each in self.by_node[node] if each is not reservation]
        return reservation

    def note_placement(self, job: Job) -> None:
        """A placement ends the job's reservation, and its right to go before those that queue behind it."""
        self.remove(job)
        for reservation in self.by_job.values():
            reservation.stop_queuing_behind(job.id)

    def accesses(self, job: Job, node: NodeId, limits_lender: JobId | None) -> Iterator[Access]:
        """Yield the ways in which a job may use a node, beginning with the one that borrows nothing.

        `limits_lender` is the job from which it borrows a part of its owner's limits, if any.
        """
        reservations = [each for each in self.by_node.get(node, ()) if each.binds(job)]
        passed = [each.job.id for each in self.by_node.get(node, ()) if not each.binds(job)]
        plain = Access(reservations, passed=passed, for_models=self.model_rooms.binding(job, node))
        yield plain
        lasting = [each for each in reservations if not each.lends_without_recall(job)]
        if len(lasting) < len(reservations):
            yield plain._replace(binding=lasting, is_loan=True)
        # An instance has one lender at most, because no other job could stop it.
        for lender in lasting:
            if limits_lender in (None, lender.job.id) and lender.could_recall(job):
                others = [each for each in lasting if each is not lender]
                yield plain._replace(binding=others, is_loan=True, lender=lender.job.id)

    def on_limits(self, job: Job, *, starts_now: bool = False) -> Access:
        """Return how a job may use its owner's limits.

        A time limit earns a loan only at once. A job that first waits for room might no longer end in time.
        """
        reservations = [each for each in self.by_job.values() if each.job.owner == job.owner and each.binds(job)]
        reservations = [each for each in reservations if not each.borrows_from(job)]
        lasting = [each for each in reservations if not (starts_now and each.lends_without_recall(job))]
        lender = next((each for each in lasting if each.could_recall(job)), None)
        return Access(
            [each for each in lasting if each is not lender],
            lender=None if lender is None else lender.job.id,
        )

    def save_seconds(self, job: Job, node: NodeId, access: Access, lender: JobId | None) -> float:
        """Return how long a new instance's last save may take without delaying a job from which it borrows."""
        seconds = job.save_seconds_max
        for other in self.by_job.values():
            lends_room = node in other.rooms and other not in access.binding
            lends_limits = other.job.owner == job.owner and bool(other.place.for_limits) and other.ends_in_time(job)
            if other.binds(job) and (lends_room or lends_limits or other.job.id == lender):
                seconds = min(seconds, other.save_seconds(job))
        return seconds

    def awaited_by_others(self, job: Job) -> set[AttemptId]:
        return {id for reservation in self.by_job.values() if reservation.binds(job) for id in reservation.awaited}

    def longest_loan_seconds(self) -> float:
        return max((each.loan_seconds for each in self.by_job.values()), default=0.0)


def _needed_at_utc(place: Place, now_utc: float) -> float:
    releases = place.releases
    # A service whose clients have left stops nothing, but may need its place as soon as the batch work there ends.
    if any(release.needs_command and release.earliest_utc == UNKNOWN for release in releases):
        return max((release.earliest_utc for release in releases if release.how == "ends"), default=UNKNOWN)
    return max((release.earliest_utc for release in releases), default=now_utc)


def _when_needed(reservation: PlannedReservation) -> tuple[int, float]:
    return len(reservation.after), reservation.needed_at_utc


def usable(node: NodeId, free: Free, access: Access, gone: Collection[AttemptId] = ()) -> Free:
    """Return the part of `free` whose use delays no reservation. `free` includes the room of `gone`.

    This plays the node's future: for each reservation in turn, the instances that it awaits leave, and its job arrives.
    Only what is free at every one of those moments is usable.
    """
    if not access.binding and not access.for_models:
        return free
    least = later = replace(free, replicas={})
    counted = set(gone)  # the instances that have left by then
    for reservation in access.binding:
        awaited = _yet_to_leave(reservation, node, access, counted)
        counted.update(each.id for each in awaited)
        later = later.exchanged(gone=awaited, added=reservation.rooms[node])
        least = least.at_most(later)
    # What a woken model has reserved is a part of the models' room, and does not come on top of it.
    if access.for_models and (reserved := _rooms_of_woken_models(node, access, counted)):
        later = later.exchanged(gone=reserved)
    for room in access.for_models:
        sharers = (each for each in room.sharers if each.id not in counted)
        least = least.at_most(later.exchanged(gone=sharers, added=room.taken))
    return least


def _yet_to_leave(
    reservation: PlannedReservation, node: NodeId, access: Access, counted: Collection[AttemptId]
) -> list[Assignment]:
    """Return the instances that a reservation awaits here. The stand-ins of a passed job never arrive, nor leave."""
    here = (each for id, each in reservation.awaited.items() if each.node == node and id not in counted)
    return [each for each in here if each.replica.job not in access.passed or each.attempt]


def _rooms_of_woken_models(node: NodeId, access: Access, counted: Collection[AttemptId]) -> list[Assignment]:
    """Return what woken models have reserved here, unless a later reservation already counts on their leaving."""
    followed = {id.replica.job for id in counted if not id.attempt}
    woken = (each for each in access.binding if each.job.scaling.is_waking and each.job.id not in followed)
    return [room for each in woken for room in each.rooms[node]]
