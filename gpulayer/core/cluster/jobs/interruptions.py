"""Keep the latest interruptions with their job, for its status. A busy cluster displaces their events within hours."""

from collections.abc import Iterable

from msgspec.structs import replace

from gpulayer.core.cluster.instances import with_job
from gpulayer.model import history
from gpulayer.model.ids import JobId
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.state.event import Event
from gpulayer.model.state.notification import TEXT_MAX
from gpulayer.model.state.stored_job import Interruption

KEPT_MAX = 3
# After each of these, the replica has ended or goes on in another sandbox.
_KINDS = frozenset(
    (
        "replica.drained",
        "replica.interrupted",
        "replica.leaving",
        "replica.lost",
        "replica.moving",
        "replica.preempted",
        "replica.relocated",
    )
)


def is_interruption(state: ClusterState, event: Event) -> bool:
    return event.kind in _KINDS and history.records_interruptions(state)


def recorded(state: ClusterState, events: Iterable[Event]) -> ClusterState:
    for event in events:
        if not is_interruption(state, event) or event.replica is None:
            continue
        job = state.jobs[JobId(event.job)]
        attempt = int(dict(event.data).get("attempt", 0))
        new = Interruption(at_utc=event.at_utc, replica=event.replica, attempt=attempt, text=event.text[:TEXT_MAX])
        state = with_job(state, replace(job, interruptions=(*job.interruptions, new)[-KEPT_MAX:]))
    return state
