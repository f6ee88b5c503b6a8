"""Announce a job that a fault has stopped for a while, once, and then its recovery. Pure.

The outboxes remember what was announced, so a new leader repeats nothing and still sends the recovery.
"""

from collections.abc import Callable, Sequence

from gpulayer.core.cluster.commands import Announce
from gpulayer.core.cluster.monitoring.troubles import crash_loop_of, is_announced, standstill_of
from gpulayer.core.views.status_types import JobView
from gpulayer.model.ids import JobId
from gpulayer.model.reasons.nodes import NODE_SHUT_DOWN, NODE_UNREACHABLE
from gpulayer.model.reasons.service_files import AWAITS_HOST
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.problem import Problem

LASTING_SECONDS = 60.0
# An ordinary reboot should wake nobody.
REBOOT_SECONDS = 300.0


def may_announce(state: ClusterState) -> bool:
    return bool(state.destinations)


class Standstills:
    def __init__(self) -> None:
        self._since: dict[JobId, float] = {}
        self._announced: set[JobId] = set()
        """Also has the jobs that no outbox remembers, because it was full or did not want them."""

    def due(
        self, state: ClusterState, problems: Sequence[Problem], view_of: Callable[[Job], JobView], now: float
    ) -> list[Announce]:
        stalled = {problem.job.id: problem for problem in problems if problem.job and problem.severity == "error"}
        self._since = {id: self._since.get(id, now) for id in stalled}
        self._announced.intersection_update(stalled)
        found = []
        for id, problem in stalled.items():
            seconds = REBOOT_SECONDS if problem.code in (NODE_SHUT_DOWN.code, AWAITS_HOST.code) else LASTING_SECONDS
            if now - self._since[id] >= seconds and not self._is_known(state, id, problem):
                self._announced.add(id)
                found.append(Announce(kind="job.stalled", text=f"{problem.text}; {problem.hint}", job=id))
        for job in _awaiting_recovery(state):
            if job.id not in stalled and _works(view_of(job)):
                found.append(Announce(kind="job.resumed", text=f"{job.name} runs again", job=job.id))
        return found

    def _is_known(self, state: ClusterState, id: JobId, problem: Problem) -> bool:
        if problem.code == NODE_UNREACHABLE.code:
            return True  # job.unreachable is sent when that wait begins
        return id in self._announced or is_announced(state, standstill_of(id)) or is_announced(state, crash_loop_of(id))


def _awaiting_recovery(state: ClusterState) -> list[Job]:
    troubles = (trouble for outbox in state.outboxes.values() for trouble in outbox.troubles)
    ids = {JobId(trouble.subject) for trouble in troubles if trouble.kind == "job.stalled"}
    return [state.jobs[id] for id in sorted(ids) if id in state.jobs]


def _works(view: JobView) -> bool:
    if view.kind == "batch":
        return view.state == "running"
    return any(replica.state == "ready" and replica.is_verified for replica in view.replicas)
