"""Decide when the leader reminds a node of the directories that it has yet to search or to delete. Pure.

A node does not learn by itself that a replica has moved on elsewhere, or that an owner has discarded a directory.
"""

from collections import defaultdict
from collections.abc import Container
from typing import NamedTuple

from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.state.cluster import ClusterState

# The pause doubles while a node's work stays the same, as when a directory is being copied.
FIRST_PAUSE_SECONDS, PAUSE_SECONDS_MAX = 2.0, 60.0


class _Reminder(NamedTuple):
    work: frozenset[tuple[JobId, int, int, str]]
    pause_seconds: float
    at: float


class Reminders:
    def __init__(self) -> None:
        self._sent: dict[NodeId, _Reminder] = {}
        self._jobs: object = None
        self._work: dict[NodeId, frozenset[tuple[JobId, int, int, str]]] = {}

    def has_work(self, state: ClusterState) -> bool:
        if state.jobs is not self._jobs:
            self._jobs = state.jobs
            self._work = _work_of_nodes(state)
            self._sent = {node: each for node, each in self._sent.items() if node in self._work}
        return bool(self._work)

    def due(self, alive: Container[NodeId], now: float) -> dict[NodeId, list[JobId]]:
        """Return the jobs of which to remind each node now. Call `has_work` first."""
        found = {}
        for node, work in self._work.items():
            if node not in alive:
                self._sent.pop(node, None)
                continue
            last = self._sent.get(node)
            if last is None or not work <= last.work:
                pause_seconds = FIRST_PAUSE_SECONDS
            elif now >= last.at + last.pause_seconds:
                pause_seconds = min(2 * last.pause_seconds, PAUSE_SECONDS_MAX)
            else:
                continue
            self._sent[node] = _Reminder(work, pause_seconds, now)
            found[node] = sorted({job for job, *_ in work})
        return found


def _work_of_nodes(state: ClusterState) -> dict[NodeId, frozenset[tuple[JobId, int, int, str]]]:
    found = defaultdict(set)
    for job in state.live_jobs():
        for replica in job.replicas if job.spec.kind == "service" else ():
            for files in replica.left:
                if files.awaits_node and files.node in state.nodes:
                    found[files.node].add((job.id, replica.index, files.attempt, str(files.state)))
    return {node: frozenset(work) for node, work in found.items()}
