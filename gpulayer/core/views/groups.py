"""The parts of a status that concern the groups of a service with `--nodes`. Pure."""

from collections.abc import Callable

from msgspec.structs import replace

from gpulayer.model.ids import AttemptId, ReplicaId
from gpulayer.model.jobs.replicas.replica import ReplicaStatus
from gpulayer.model.reasons.batches import rank_not_running

# A rank on such a node does not count as running.
UNREACHED = ("silent", "lost", "left")


def as_listed(
    status: ReplicaStatus, ranks: int, status_of: Callable[[AttemptId], ReplicaStatus | None]
) -> ReplicaStatus:
    """Return a head's status as not ready unless every other rank runs. Its own check may pass without them."""
    job = status.attempt.replica.job
    index = status.attempt.replica.index
    for rank in range(1, ranks) if status.state == "ready" and index % ranks == 0 else ():
        peer = status_of(AttemptId(ReplicaId(job, index + rank), status.attempt.attempt))
        if peer is None or peer.state != "ready":
            why = rank_not_running(rank)
            return replace(status, state="unready", endpoint=None, ready_since_utc=None, reason=why)
    return status
