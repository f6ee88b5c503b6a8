"""Describe a node whose host no longer has the address that it advertises, and the replicas on it. Pure.

A server keeps its listening socket when the address goes, so nothing else shows that no client can reach it.
"""

from msgspec.structs import replace

from gpulayer.model.jobs.replicas.replica import ReplicaStatus
from gpulayer.model.reasons.reason import Reason

_STATES_THAT_NEED_THE_ADDRESS = ("starting", "ready", "unready", "backing_off")


def at_lost_address(status: ReplicaStatus, why: Reason) -> ReplicaStatus:
    """Return the status of a replica with a port as its node reports it: unlisted, and with the true cause."""
    if status.state not in _STATES_THAT_NEED_THE_ADDRESS:
        return status
    if status.state == "ready":
        status = replace(status, state="unready", endpoint=None, ready_since_utc=None)
    return replace(status, reason=why)
