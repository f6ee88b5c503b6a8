"""Define a place: room for every rank of a need, with the instances that must go first."""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from gpulayer.core.placement.room.releases import HANDOVER_SECONDS, UNKNOWN, Release
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.jobs.replicas.replica import DeviceShare
from gpulayer.model.state.stored_job import Claim

# A plan counts a time limit from its own time, and the next plan from that of the commit. HANDOVER_SECONDS covers this.
ROUNDING_SECONDS = 2.0


class Spot(NamedTuple):
    """Room for one rank on one node."""

    node: NodeId
    devices: tuple[DeviceShare, ...]
    releases: tuple[Release, ...]
    lender: JobId | None = None
    """The job for which this room is reserved, and which may take it back."""

    def as_claim(self) -> Claim:
        return Claim(node=self.node, devices=self.devices, borrowed_from=self.lender)


class Place(NamedTuple):
    spots: tuple[Spot, ...]
    """Empty if the need must first wait for room in its owner's limits."""
    for_limits: tuple[Release, ...] = ()
    """The owner's other instances that must go, so that the need is within the limits."""

    @property
    def releases(self) -> list[Release]:
        return [*(release for spot in self.spots for release in spot.releases), *self.for_limits]

    def lent_by(self, lender: JobId) -> Place:
        """Return the place as a loan from a job whose part of the owner's limits it uses."""
        return self._replace(spots=tuple(spot._replace(lender=spot.lender or lender) for spot in self.spots))

    def is_due(self, now_utc: float) -> bool:
        """Return whether everything in the way is stopping, or may be stopped now."""
        return bool(self.spots) and all(release.is_due(now_utc) for release in self.releases)

    @property
    def has_moves(self) -> bool:
        return any(release.how == "moves" for release in self.releases)

    @property
    def is_guessed(self) -> bool:
        return any(release.is_guessed for release in self.releases)

    @property
    def is_unknown(self) -> bool:
        return not self.spots or any(release.at_utc == UNKNOWN for release in self.releases)


def cost_of(releases: Iterable[Release], wait_cost: float, now_utc: float) -> float:
    """Return the cost of the wait for these releases, plus their loss."""
    loss = wait_seconds = 0.0
    for release in releases:
        loss += release.loss
        wait_seconds = max(wait_seconds, wait_for(release, now_utc))
    return wait_seconds * wait_cost + loss


def wait_for(release: Release, now_utc: float) -> float:
    """Return the seconds until a release has freed its room. A guessed wait is part of its loss instead."""
    return release.measured_seconds if release.at_utc == UNKNOWN else release.at_utc + release.stop_seconds - now_utc


def start_by_utc(releases: Iterable[Release], job: JobId, now_utc: float) -> float:
    """Return the latest time at which a job is placed that waits for these releases, or UNKNOWN."""
    releases = list(releases)
    if any(release.latest_utc == UNKNOWN and release.is_certain for release in releases):
        return UNKNOWN
    if all(release.is_due(now_utc) for release in releases):
        if any(release.how == "moves" and release.latest_utc == UNKNOWN for release in releases):
            return UNKNOWN
        return now_utc + max((release.stop_seconds for release in releases), default=0.0) + HANDOVER_SECONDS
    # Nothing is stopped before everything else has gone or may be stopped too. Only borrowers are stopped in advance.
    last_utc = max(release.latest_utc for release in releases)
    return max(_gone_by(releases, job, last_utc))


def breaks_promise(releases: Iterable[Release], job: JobId, now_utc: float, promised_utc: float) -> bool:
    return promised_utc != UNKNOWN and start_by_utc(releases, job, now_utc) > promised_utc + ROUNDING_SECONDS


def _gone_by(releases: Iterable[Release], job: JobId, last_utc: float) -> Iterator[float]:
    yield last_utc
    for release in releases:
        if release.how != "ends":
            goes_by_itself = release.how == "stopping" or is_borrower(release, job)
            yield (release.latest_utc if goes_by_itself else last_utc) + release.stop_seconds_max + HANDOVER_SECONDS


def is_borrower(release: Release, job: JobId) -> bool:
    return release.needs_command and any(each.borrowed_from == job for each in release.instances)
