"""Compare the code of waiting jobs with their records, so that their owner hears of an edit long before the start.

The leader asks one of a job's nodes, and commits the answer (core/cluster/jobs/start_holds.py). Jobs with the same
record share one comparison. The node compares again just before the start, so a late answer here does no harm.
"""

from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress

import trio
from msgspec import Struct

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.peer_calls import peer_call
from gpulayer.core.cluster.commands import ReportCode
from gpulayer.core.cluster.jobs.start_holds import can_move, is_watched, writing_utc
from gpulayer.model.errors import GpulayerError
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.run.code import Code, changed_text
from gpulayer.model.jobs.run.snapshot_paths import is_same_project
from gpulayer.model.jobs.run.start_hold import StartHold
from gpulayer.model.state.cluster import Job
from gpulayer.runtime.process.code_watch import hold_text
from gpulayer.runtime.ticks import next_tick

POLL_SECONDS = 1.0
# A slow project is compared less often, so that this takes at most a tenth of the time.
_REST_FACTOR = 9
_REST_SECONDS_MAX = 60.0
_SUBMIT_SECONDS_MAX = 1.0
_GROUPS_AT_SUBMIT_MAX = 3


class _Check(Struct, frozen=True):
    user: str | None
    origin: str
    code: Code
    writing_utc: tuple[float, float] | None


async def watch_code(node: NodeFacade) -> None:
    """Run until cancelled."""
    while True:
        await next_tick(POLL_SECONDS)
        started_at = trio.current_time()
        if groups := _groups(node, node.cluster.state.live_jobs() if node.cluster.leads else ()):
            for group in groups:
                await _compare(node, group)
            await trio.sleep(min(_REST_SECONDS_MAX, _REST_FACTOR * (trio.current_time() - started_at)))


async def held_jobs_notes(node: NodeFacade, spec: JobSpec, owner: str) -> list[str]:
    """Tell the user who submits `spec` which of the project's jobs are held. The edit may be a moment old."""

    def of_project() -> list[Job]:
        return [job for job in node.cluster.state.live_jobs() if job.owner == owner and is_same_project(job.spec, spec)]

    if spec.code is None:
        return []
    unheld = (job for job in of_project() if job.start_hold is None and _key(job.spec) != _key(spec))
    with trio.move_on_after(_SUBMIT_SECONDS_MAX):
        for group in _groups(node, unheld)[:_GROUPS_AT_SUBMIT_MAX]:
            await _compare(node, group)
    held = [job for job in of_project() if job.start_hold is not None and job.start_hold.cause == "code"]
    if not held:
        return []
    names = [job.name for job in held]
    which = names[0] if len(names) == 1 else "'*'"
    if all(map(can_move, held)):
        advice = (
            f"`gpulayer job release --as-submitted {which}` runs the submitted code, and without that option today's"
        )
    else:
        advice = f"`gpulayer job status {names[0]}` says how to release one"
    return [f"held, because the code has changed since their submit: {changed_text(names)}", advice]


def _key(spec: JobSpec) -> tuple[object, ...]:
    assert spec.code is not None
    assert spec.origin is not None
    return spec.requirements.user, spec.origin.nodes, spec.code.project, spec.code.commit, spec.code.guard


def _groups(node: NodeFacade, jobs: Iterable[Job]) -> list[list[Job]]:
    """The newest come first."""
    groups = defaultdict(list)
    for job in sorted(filter(is_watched, jobs), key=lambda job: -job.submitted_at_index):
        if not job.is_held_for_owner:  # Git runs a repository's own programs
            decider = job.start_hold and job.start_hold.node
            groups[_key(job.spec), decider, writing_utc(node.cluster.state, job)].append(job)
    return list(groups.values())


async def _compare(node: NodeFacade, group: list[Job]) -> None:
    first = group[0]
    origin = first.spec.origin
    assert origin is not None
    assert origin.code is not None
    alive = {each.name: each for each in node.peers.table().nodes.values() if each.is_self or each.state == "alive"}
    # Two hosts may see different files. The one that has found a change decides, or the hold would come and go.
    names = [first.start_hold.node] if first.start_hold is not None else []
    if (name := next(filter(alive.__contains__, (*names, *origin.nodes)), None)) is None:
        return
    check = _Check(first.spec.requirements.user, origin.id, origin.code, writing_utc(node.cluster.state, first))
    with suppress(GpulayerError):  # the next round tries again
        changes = await _changes.on(node, alive[name].id, check)
        if changes is None:
            return
        hold = StartHold(cause="code", text=changes, node=name) if changes else None
        for job in group:
            if job.start_hold != hold:
                await node.cluster.propose(ReportCode(job=job.id, hold=hold))


@peer_call("origins/code", response_key="text")
async def _changes(node: NodeFacade, check: _Check) -> str | None:
    """Report which changed files hold a waiting job: empty if none does, and None if that is unknown."""
    supervisor = node.replicas.supervisor
    return await hold_text(
        supervisor.accounts, supervisor.origins, check.user, check.origin, check.code, check.writing_utc
    )
