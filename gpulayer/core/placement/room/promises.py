"""Keep the replicated reservations up to date, with as few changes as possible, because each is a log entry.

A promised start moves later only after something that the plan does not control.
"""

from collections.abc import Iterator
from typing import NamedTuple

from msgspec.structs import replace

from gpulayer.core.placement.room.durations import age_seconds, measured_seconds_left
from gpulayer.core.placement.room.places import ROUNDING_SECONDS, Place, start_by_utc
from gpulayer.core.placement.room.releases import HANDOVER_SECONDS, UNKNOWN, Release
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.files.save_time import extra_seconds
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.stored_job import Claim, Reservation

# After this long, a reservation that leaves room idle is announced to the jobs concerned.
ANNOUNCE_SECONDS = 3600.0
# A promise that was missed is renewed for at least this long, so that a stuck stop does not fill the log.
RENEWAL_SECONDS_MIN = 60.0
# A place survives a fault of this length, such as a missed probe, so that its job keeps the room that it has collected.
FAULT_SECONDS_MAX = 60.0
_STEP_SECONDS = 0.0001
JUST_BEGUN_SECONDS = 30.0


class Change(NamedTuple):
    """A job's new reservation, or None if it loses the one that it has."""

    job: JobId
    reservation: Reservation | None
    in_the_way: tuple[JobId, ...] = ()
    """The jobs to tell, if the reservation is announced now."""


class Promises:
    def __init__(self, state: ClusterState, now_utc: float) -> None:
        self.placed: set[JobId] = set()
        """The jobs of which the plan has placed a replica. That ends a reservation when the plan is applied."""
        self.places: dict[JobId, Place] = {}
        """The place that each job has reserved, or is getting."""
        self._state = state
        self._now_utc = now_utc
        self._decided: dict[JobId, Reservation | None] = {}

    def of(self, job: Job) -> Reservation | None:
        """Return the reservation that a job has after the plan so far."""
        return self._decided.get(job.id, self._before(job))

    def start_by_utc(self, job: Job) -> float:
        """Return the start that a job has been promised, or UNKNOWN if there is none or it has passed."""
        at_utc = None if (reservation := self.of(job)) is None else reservation.start_by_utc
        return UNKNOWN if at_utc is None or at_utc <= self._now_utc else at_utc

    def drop(self, job: Job) -> None:
        self._decided[job.id] = None

    def outlasts_fault(self, job: Job, reservation: Reservation) -> bool:
        """Keep a reservation whose place has a fault, unless that has lasted too long. Return whether it is kept."""
        since_utc = reservation.disturbed_at_utc or self._now_utc
        self._decided[job.id] = replace(reservation, disturbed_at_utc=since_utc)
        return self._now_utc < since_utc + FAULT_SECONDS_MAX

    def make(self, job: Job, place: Place, *, is_continued: bool, leaves_room_idle: bool) -> None:
        """`is_continued` means that the place follows from the job's reservation, even if its devices differ."""
        now_utc = self._now_utc
        old = self._before(job)
        self.places[job.id] = place
        rooms = tuple(Claim(node=spot.node, devices=spot.devices) for spot in place.spots)
        ahead = [release.job for release in place.releases if release.is_queued]
        # Coming back to the same rooms is as good as staying, unless a younger reservation has got in meanwhile.
        if old is not None and old.rooms == rooms and not any(self._is_younger(other, job) for other in ahead):
            is_continued = True
        # The age of a reservation decides who goes first, so one that newly queues behind another begins again.
        begins_again = not is_continued and bool(ahead)
        since_utc = self._next_since_utc() if old is None or begins_again else old.since_utc
        is_overdue = leaves_room_idle and now_utc >= since_utc + ANNOUNCE_SECONDS
        self._decided[job.id] = Reservation(
            rooms=rooms,
            since_utc=since_utc,
            start_by_utc=self._start_by(job, place, old.start_by_utc if old and is_continued else None),
            is_announced=is_overdue or (old is not None and old.is_announced),
            outlasts_hold=self._outlasts_hold(job, place),
        )

    def _outlasts_hold(self, job: Job, place: Place) -> bool:
        if not job.scaling.is_waking:
            return False
        running = (each for each in place.releases if each.how == "ends" and not each.is_queued)
        return any(self._seconds_left(each) > job.spec.hold_timeout_seconds for each in running)

    def _seconds_left(self, release: Release) -> float:
        """Without a measurement or a time limit, a request waits only for work that has just begun."""
        until_limit = release.at_utc - self._now_utc
        until_limit -= extra_seconds(release.job.spec, release.instances[0].planned_save_seconds)  # rarely used up
        if (measured := measured_seconds_left(release.job, release.instances[0], self._now_utc)) is not None:
            return min(measured, until_limit)
        has_just_begun = age_seconds(release.job, release.instances[0], self._now_utc) < JUST_BEGUN_SECONDS
        return 0.0 if has_just_begun and until_limit == UNKNOWN else until_limit

    def changes(self) -> Iterator[Change]:
        for id, new in sorted(self._decided.items()):
            if new != (old := self._before(self._state.jobs[id])):
                is_announced_now = new is not None and new.is_announced and not (old and old.is_announced)
                releases = self.places[id].releases if is_announced_now else ()
                yield Change(id, new, tuple(sorted({each.job.id for each in releases} - {id})))

    def next_change_utc(self) -> float:
        """Return when a reservation may have to be announced or renewed."""
        reservations = [each for each in self._decided.values() if each is not None]
        times = [each.since_utc + ANNOUNCE_SECONDS for each in reservations if not each.is_announced]
        times += (each.start_by_utc for each in reservations if each.start_by_utc is not None)
        times += (each.disturbed_at_utc + FAULT_SECONDS_MAX for each in reservations if each.disturbed_at_utc)
        return min((at_utc for at_utc in times if at_utc > self._now_utc), default=UNKNOWN)

    def _is_younger(self, other: Job, job: Job) -> bool:
        """Return whether the next plan would put the job's reservation before the other's, because of its age."""
        theirs = self.of(other)
        own = self._before(job)
        if theirs is None or own is None or other.claims or other.spec.priority != job.spec.priority:
            return False
        return theirs.since_utc > own.since_utc

    def _next_since_utc(self) -> float:
        """Return the present, but later than for any other reservation, so that the next plan keeps their order."""
        others = (each.since_utc + _STEP_SECONDS for each in self._decided.values() if each is not None)
        return max([self._now_utc, *others])

    def _before(self, job: Job) -> Reservation | None:
        return None if job.id in self.placed else job.reservation

    def _start_by(self, job: Job, place: Place, promised_utc: float | None) -> float | None:
        now_utc = self._now_utc
        at_utc = start_by_utc(place.releases, job.id, now_utc) if place.spots else UNKNOWN
        if at_utc == UNKNOWN:
            return None
        if promised_utc is None:
            return at_utc
        if promised_utc <= now_utc:
            return max(at_utc, now_utc + RENEWAL_SECONDS_MIN)
        # The state does not say how far a stop has got, so the estimate for one slips with every plan.
        awaited_utc = max((each.latest_utc for each in place.releases if not each.is_due(now_utc)), default=now_utc)
        # Another job of the owner may have made a replica yield since, whose part of the limits this job now waits for.
        for each in place.for_limits:
            if each.how == "stopping" and each.job.autoscaling is not None:
                awaited_utc = max(awaited_utc, each.job.autoscaling.decided_at_utc + each.stop_seconds)
        still_holds = awaited_utc <= promised_utc + ROUNDING_SECONDS and at_utc > promised_utc - HANDOVER_SECONDS
        return promised_utc if still_holds else at_utc
