"""Time the phases of a wake, from the request for a service at zero until its replica is ready. Pure."""

from dataclasses import dataclass

from gpulayer.model.jobs.replicas.replica import ReplicaStatus
from gpulayer.model.scheduling.autoscaling import Wake


@dataclass(slots=True)
class Waking:
    """A wake in progress. Its times are the leader's, so a wake during which the leader changes is not timed."""

    requested_at: float
    claimed_at: float | None = None
    """When other jobs began to stop for it."""

    def finished(self, placed_at: float, status: ReplicaStatus, now: float, now_utc: float) -> Wake:
        claimed_at = placed_at if self.claimed_at is None else min(self.claimed_at, placed_at)
        # Both of these times are the node's, so its clock need not agree with the leader's.
        command_seconds = (status.ready_since_utc or 0.0) - (status.started_at_utc or status.ready_since_utc or 0.0)
        command_seconds = min(max(0.0, command_seconds), now - placed_at)
        return Wake(
            ready_at_utc=round(now_utc, 3),
            queue_seconds=round(max(0.0, claimed_at - self.requested_at), 3),
            stop_seconds=round(placed_at - claimed_at, 3),
            prepare_seconds=round(now - placed_at - command_seconds, 3),
            command_seconds=round(command_seconds, 3),
        )
