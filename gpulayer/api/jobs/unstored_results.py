"""Ask the nodes for the results that are not in the replicated state: of running jobs, and of very large sweeps."""

from collections import defaultdict
from collections.abc import Sequence
from itertools import chain

import trio
from msgspec import Struct

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.peer_calls import urgent_call
from gpulayer.api.http.request_context import ClusterView
from gpulayer.api.jobs.replica_owner import STATUS_SECONDS_MAX
from gpulayer.core.views.reported_results import OnNode, ShownResult, may_be_only_on_node, shown_result
from gpulayer.model.ids import AttemptId, JobId, NodeId
from gpulayer.model.state.cluster import Job
from gpulayer.model.state.replicas import Replica
from gpulayer.runtime.process.sandbox.result_file import read_result
from gpulayer.runtime.process.sandbox.sandboxes import Sandboxes, attempt_id, has_exited_well

SEARCH_SECONDS_MAX = 15.0
_threads = trio.CapacityLimiter(2)


class Wanted(Struct, frozen=True):
    running: list[str] = []
    """Attempts, as JOB.REPLICA.ATTEMPT."""
    ended: list[str] = []
    """Tasks, as JOB.REPLICA. The state no longer knows where they ran, so every node searches its sandboxes."""


async def results_of(
    current: ClusterView, replicas: Sequence[tuple[Job, Replica]]
) -> dict[tuple[JobId, int], ShownResult]:
    running = defaultdict[NodeId, list[str]](list)
    ended = []
    for job, replica in replicas:
        if replica.outcome is None and replica.assignment is not None:
            running[replica.assignment.node].append(str(replica.assignment.id))
        elif replica.outcome is not None and may_be_only_on_node(job, replica.index):
            ended.append(f"{job.id}.{replica.index}")
    questions = {node: Wanted(running.get(node, []), ended) for node in (current.state.nodes if ended else running)}
    seconds = SEARCH_SECONDS_MAX if ended else STATUS_SECONDS_MAX
    # A node may be down. Its replicas then get a note.
    answers = await _reported.on_each(current.node, questions, within_seconds=seconds)
    found = defaultdict[tuple[str, int], list[OnNode]](list)
    for each in chain.from_iterable(answers.found.values()):
        found[each.job, each.replica].append(each)
    return {
        (job.id, replica.index): shown_result(job, replica, found.get((job.id, replica.index), ()), current.now_utc)
        for job, replica in replicas
    }


@urgent_call("reported-results", seconds=SEARCH_SECONDS_MAX, response_key="found")
async def _reported(node: NodeFacade, wanted: Wanted) -> list[OnNode]:
    sandboxes = node.replicas.supervisor.sandboxes
    return await trio.to_thread.run_sync(_read, sandboxes, wanted, limiter=_threads, abandon_on_cancel=True)


def _read(sandboxes: Sandboxes, wanted: Wanted) -> list[OnNode]:
    attempts = list(filter(None, map(attempt_id, wanted.running)))
    if tasks := set(wanted.ended):
        attempts += (attempt for _, attempt in sandboxes.listed(lambda name: name.rpartition(".")[0] in tasks))
    return [_of_sandbox(sandboxes, attempt) for attempt in attempts]


def _of_sandbox(sandboxes: Sandboxes, attempt: AttemptId) -> OnNode:
    runs = sandboxes.runs(attempt)
    commands = [run for run in runs if not run.marker.get("note", {}).get("setup")]
    return OnNode(
        job=attempt.replica.job,
        replica=attempt.replica.index,
        attempt=attempt.attempt,
        reported=read_result(sandboxes.path(attempt)),
        has_succeeded=bool(commands) and has_exited_well(commands[-1]),
        seconds=sum(run.exit.get("uptime_seconds") or 0.0 for run in runs if run.exit),
    )
