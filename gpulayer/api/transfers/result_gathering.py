"""Gather one path of every task of a job from the nodes, as the frames that files/transfers/collection.py receives.

The leader says which run has each task's result, every node lists its sandboxes of those runs, and then each node in
turn sends its share in one stream.

For example, a sweep has 10 tasks, and a rerun has repaired task 3. The *plan* has both *runs*, and takes only task 3
from the rerun. gpu1 lists the sandboxes of tasks 0 to 7, and gpu2 is *silent*: it does not respond. The receiver gets
eight trees, and for tasks 8 and 9 a problem that names gpu2. When it asks again, it lists the eight as `present`.

A run is thus a whole job here, and not one execution of a command. This serves `gpulayer job cp 'sweep.*:PATH'`.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping

import trio
from msgspec import Struct
from msgspec.structs import replace

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.access import not_own
from gpulayer.api.http.caller import Caller
from gpulayer.api.http.peer_calls import peer_call
from gpulayer.api.http.problems import JSON
from gpulayer.api.transfers.result_streams import ReadRequest, Sink, read_from
from gpulayer.api.transfers.task_spans import with_spans
from gpulayer.core.job_ends import end_of
from gpulayer.core.results import CollectionPlan, Kept, Source, choose, gaps_in, plan_of
from gpulayer.core.root_jobs import check_not_root
from gpulayer.core.views.resolve import resolve_job
from gpulayer.model import ranges
from gpulayer.model.errors import GpulayerError, Refused, Unreachable
from gpulayer.model.ids import AttemptId, JobId, NodeId, ReplicaId, TokenId
from gpulayer.model.jobs.replicas.session import Frame, Kind, task_frame
from gpulayer.model.jobs.run.job_end import JobEnd
from gpulayer.model.nodes.node_view import NodeView
from gpulayer.runtime.process.sandbox.sandboxes import Sandboxes, has_exited_well

# The names of this many sandboxes fit into a request.
TASKS_PER_STREAM_MAX = 20_000
# The text of this many indices fits into a frame.
TASKS_PER_FRAME_MAX = 20_000
LIST_SECONDS_MAX = 25.0
_threads = trio.CapacityLimiter(2)
_INDICES_CHARS_MAX = 10_000


class PlanRequest(Struct, frozen=True):
    job: str
    owner: str = ""
    user: str | None = None
    """Set if only the jobs of this user's account may be read."""
    agent: TokenId | None = None
    avoids_root: bool = False


@peer_call("results/plan", is_for_leader=True, media_type=JSON)
async def _plan(node: NodeFacade, asked: PlanRequest) -> CollectionPlan:
    caller = Caller(role="submit" if asked.user is None else "user", name=asked.user or asked.owner, agent=asked.agent)
    job = resolve_job(node.cluster.state, asked.job, caller.principal)
    if not caller.may_enter(job):
        raise not_own(caller, job.name, job.owner)
    state = node.cluster.state
    check_not_root(state, job.spec, avoids_root=asked.avoids_root)
    plan = plan_of(state, job)
    ids = {run.job for run in plan.runs}
    runs = (replace(run, end=end_of(state, state.jobs[run.job], ids)) if run.workdir else run for run in plan.runs)
    return replace(plan, runs=tuple(runs))


async def find_plan(node: NodeFacade, asked: PlanRequest) -> CollectionPlan:
    plan = await _plan.on_leader(node, asked)
    return await with_spans(node, replace(plan, user=asked.user))


async def find_end(node: NodeFacade, job: JobId) -> JobEnd | None:
    """Return when a job with a --workdir ended, and which jobs shared that directory. None for any other job."""
    try:
        plan = await find_plan(node, PlanRequest(job))
    except Refused:
        return None
    return plan.runs[0].end


@peer_call("results/list", seconds=LIST_SECONDS_MAX, media_type=JSON)
async def _sandboxes(node: NodeFacade, jobs: frozenset[JobId]) -> list[Kept]:
    sandboxes = node.replicas.supervisor.sandboxes
    return await trio.to_thread.run_sync(_kept, sandboxes, jobs, limiter=_threads, abandon_on_cancel=True)


def _kept(sandboxes: Sandboxes, jobs: frozenset[JobId]) -> list[Kept]:
    found = []
    for attempt in sandboxes.attempts_of(jobs):
        last = next(reversed(sandboxes.runs(attempt)), None)
        has_succeeded = last is not None and has_exited_well(last) and not last.marker.get("note", {}).get("setup")
        found.append(Kept(attempt.replica.job, attempt.replica.index, attempt.attempt, has_succeeded))
    return found


async def successful_attempts(node: NodeFacade, replica: ReplicaId) -> list[AttemptId]:
    """Ask every node which of a task's attempts have succeeded and still have a sandbox."""
    kept, _ = await _list_everywhere(node, frozenset({replica.job}))
    sandboxes = (each for of_node in kept.values() for each in of_node if each.index == replica.index)
    return [AttemptId(replica, each.attempt) for each in sandboxes if each.has_succeeded]


async def latest_attempts(node: NodeFacade, job: JobId) -> dict[int, tuple[int, NodeId]]:
    """Ask every node for a job's sandboxes. Return each replica's successful or else latest attempt, with its node."""
    kept, _ = await _list_everywhere(node, frozenset({job}))
    found = sorted((each.has_succeeded, each.attempt, each.index, id) for id, own in kept.items() for each in own)
    return {index: (attempt, id) for _, attempt, index, id in found}


async def collect(
    node: NodeFacade,
    plan: CollectionPlan,
    path: str,
    sink: Sink,
    *,
    exclude: tuple[str, ...] = (),
    present: Mapping[str, ranges.Ranges] | None = None,
    any_outcome: bool = False,
) -> None:
    """Emit a tree or a problem for every task, except those that the receiver has from the same job."""
    # 1. Announce what is to come.
    succeeded = {index: run for run in plan.runs for index in ranges.members(run.succeeded)}
    total = len(succeeded) + ranges.count(plan.unsuccessful)
    had = {index for index, run in succeeded.items() if ranges.contains((present or {}).get(run.job, ()), index)}
    jobs = {run.job: ranges.formatted(run.succeeded)[:200] for run in plan.runs if run.succeeded}
    announced = {"name": plan.name, "tasks": total, "present": len(had), "jobs": jobs}
    indices = ranges.formatted(ranges.joined([plan.unsuccessful, *(run.succeeded for run in plan.runs)]))
    if len(indices) <= _INDICES_CHARS_MAX:
        announced["indices"] = indices
    await sink.emit([Frame.of(Kind.PLAN, announced)])

    # 2. Find the sandboxes, and report the tasks that have none.
    kept, silent = await _list_everywhere(node, frozenset(run.job for run in plan.runs))
    chosen = choose(plan, kept, any_outcome=any_outcome)
    for gap in gaps_in(plan, chosen.keys() | had, silent, any_outcome=any_outcome):
        await _report(sink, gap.indices, gap.problem, gap.code)

    # 3. Copy from one node after another.
    by_node = defaultdict(list)
    for index in sorted(chosen.keys() - had):
        by_node[chosen[index].node].append(chosen[index])
    ends: dict[str, JobEnd] = {
        run.job: replace(run.end, is_read_for_all_tasks=not plan.is_single) for run in plan.runs if run.end is not None
    }
    for holder, sources in by_node.items():
        for start in range(0, len(sources), TASKS_PER_STREAM_MAX):
            some = sources[start : start + TASKS_PER_STREAM_MAX]
            await _read(node, holder, some, path, exclude, ends, plan.user, sink)


async def _list_everywhere(
    node: NodeFacade, jobs: frozenset[JobId]
) -> tuple[dict[NodeId, list[Kept]], dict[NodeId, str]]:
    """Return the sandboxes of the nodes that respond, and the problem of each other node."""
    nodes = [each for each in node.peers.table().nodes.values() if each.is_self or each.state != "left"]
    answers = await _sandboxes.on_each(node, {each.id: jobs for each in nodes})
    answers.require(node.node_id)
    return answers.found, {each.id: _why_silent(each) for each in nodes if each.id in answers.errors}


def _why_silent(seen: NodeView) -> str:
    is_up = seen.state in ("alive", "suspect")
    return f"{seen.name} does not respond" if is_up else f"{seen.name} is {seen.state_text}"


async def _read(
    node: NodeFacade,
    holder: NodeId,
    sources: list[Source],
    path: str,
    exclude: tuple[str, ...],
    ends: Mapping[str, JobEnd],
    user: str | None,
    sink: Sink,
) -> None:
    """Emit one node's stream. If it breaks, report the tasks that it has not finished."""
    workdirs: dict[str, str] = {each.attempt.replica.job: each.workdir for each in sources if each.workdir}
    # The tasks of a private sweep differ.
    workdirs |= {
        str(each.attempt): each.workdir
        for each in sources
        if each.workdir and each.workdir != workdirs[each.attempt.replica.job]
    }
    asked = ReadRequest(path, exclude, [str(each.attempt) for each in sources], workdirs, ends=ends, user=user)
    finished = 0
    is_emitting = False

    def counted(frames: list[Frame]) -> None:
        nonlocal finished, is_emitting
        ends = (each.kind == Kind.EOF or (each.kind == Kind.TASK and each.fields(problem=str)[0]) for each in frames)
        finished = finished + sum(map(bool, ends))
        is_emitting = True
        sink.take(frames)
        is_emitting = False

    try:
        await read_from(node, holder, asked, sink._replace(take=counted))
    except GpulayerError as error:
        if is_emitting:
            raise
        seen = node.peers.table().nodes.get(holder)
        problem = f"the copy from {seen.name if seen else holder} broke off: {error.message}"
        await _report(
            sink,
            (each.attempt.replica.index for each in sources[finished:]),
            problem,
            "unreachable",
            is_cut=isinstance(error, Unreachable),
        )


async def _report(sink: Sink, indices: Iterable[int], problem: str, code: str, *, is_cut: bool = False) -> None:
    listed = sorted(indices)
    for start in range(0, len(listed), TASKS_PER_FRAME_MAX):
        tasks = ranges.formatted(ranges.of(listed[start : start + TASKS_PER_FRAME_MAX]))
        await sink.emit([task_frame(tasks, problem=problem, code=code, is_cut=is_cut)])
