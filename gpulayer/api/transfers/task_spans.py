"""Ask the nodes when each task of a job has run, so that a reader can tell whose a shared file may be.

The replicated state keeps only the last few tasks of a sweep, but each node has the times in its sandboxes.
"""

from functools import partial

import trio
from msgspec import Struct
from msgspec.structs import replace

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.peer_calls import nodes_that_are, peer_call
from gpulayer.api.http.problems import JSON
from gpulayer.core.results import CollectionPlan, Times, with_tasks
from gpulayer.model.ids import JobId
from gpulayer.runtime.process.local_end import record_in, span_of
from gpulayer.runtime.process.sandbox.sandboxes import Sandboxes

# A node that is slower only turns a refusal into a warning.
SPANS_SECONDS_MAX = 25.0
_threads = trio.CapacityLimiter(2)


class SpansRequest(Struct, frozen=True):
    jobs: frozenset[JobId]
    wants_last_files: bool


@peer_call("results/spans", seconds=SPANS_SECONDS_MAX, media_type=JSON)
async def _times(node: NodeFacade, asked: SpansRequest) -> dict[JobId, Times]:
    read = partial(_read, node.replicas.supervisor.sandboxes, asked)
    return await trio.to_thread.run_sync(read, limiter=_threads, abandon_on_cancel=True)


def _read(sandboxes: Sandboxes, asked: SpansRequest) -> dict[JobId, Times]:
    spans = {attempt: span_of(sandboxes, attempt) for attempt in sandboxes.attempts_of(asked.jobs)}
    found = {}
    for job in {attempt.replica.job for attempt in spans}:
        of_job = {attempt: span for attempt, span in spans.items() if span and attempt.replica.job == job}
        last = max(of_job, key=lambda attempt: of_job[attempt].until_utc, default=None)
        last_files = record_in(sandboxes.path(last)) if last and asked.wants_last_files else b""
        found[job] = Times(tuple(of_job.values()), last_files)
    return found


async def with_spans(node: NodeFacade, plan: CollectionPlan) -> CollectionPlan:
    """Complete the ends of a plan's runs. A job with one task, or with a sandbox for each, costs nothing."""
    ends = [run.end for run in plan.runs if run.end is not None and not run.end.has_one_task]
    if not ends:
        return plan
    asked = SpansRequest(frozenset(run.job for run in plan.runs), any(end.unrelated for end in ends))
    answers = await _times.on_each(node, dict.fromkeys(nodes_that_are(node, "alive"), asked))
    answers.require(node.node_id)
    return replace(plan, runs=with_tasks(plan.runs, answers.found))
