"""Copy the results that a job names with `--after JOB:PATH` into a directory on its node."""

from __future__ import annotations

import os
from pathlib import Path

import trio

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.remote.result_streams import Sink
from gpulayer.api.remote.results import PlanRequest, collect, find_plan
from gpulayer.core.results import CollectionPlan
from gpulayer.files.tree_copy import explained, name_of
from gpulayer.files.tree_receiver import SKIPPED_LISTED_MAX, TreeReceiver
from gpulayer.model import ranges
from gpulayer.model.errors import GpulayerError, NotFound, Unreachable
from gpulayer.model.jobs.inputs import Input
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.session import Frame, Kind

# Each copy takes a process on the nodes that it reads, and a sweep may start hundreds of tasks at once.
_copies = trio.CapacityLimiter(4)
# --after-any leaves out a failed task that has no such files, but not one whose files cannot be copied.
_ABSENT = ("no_path", "unsuccessful", "expired")


async def provide_inputs(node: NodeFacade, spec: JobSpec, directory: Path) -> list[str]:
    """Write DIRECTORY/JOB/[INDEX/]PATH, and return the paths that were left out.

    Raises GpulayerError, and Unreachable if another try may succeed.
    """
    skipped: list[str] = []
    for each in spec.inputs:
        if any(other.job == each.job and _contains(other.path, each.path) for other in spec.inputs if other != each):
            continue
        try:
            async with _copies:
                plan = await find_plan(node, PlanRequest(each.job, user=spec.requirements.user))
                left = await _copy(node, plan, each, directory / each.name, any_outcome=each.job not in spec.after)
                skipped += [f"{each.name}:{path}" for path in left]
        except GpulayerError as error:
            message = f"cannot copy {each.name}:{each.path} to {node.node_name}: {error.message}"
            raise type(error)(message, hint=error.hint, code=error.code) from error
    return skipped


def _contains(outer: str, inner: str) -> bool:
    return outer == "." or inner.startswith(f"{outer}/")


async def _copy(
    node: NodeFacade, plan: CollectionPlan, wanted: Input, directory: Path, *, any_outcome: bool
) -> set[str]:
    tree: TreeReceiver | None = None
    skipped: set[str] = set()

    def close() -> None:
        if tree is not None:
            tree.close()
            skipped.update(tree.skipped[: SKIPPED_LISTED_MAX - len(skipped)])

    def take(frames: list[Frame]) -> None:
        nonlocal tree
        for frame in frames:
            if frame.kind == Kind.TASK:
                close()
                tasks, problem, code = frame.fields(tasks=str, problem=str, code=str)
                index = ranges.parsed(tasks)[0]
                if not problem:
                    parent = directory / ("" if plan.is_single else str(index)) / os.path.dirname(wanted.path)
                    with explained("write", str(parent)):
                        parent.mkdir(parents=True, exist_ok=True)
                    tree = TreeReceiver(str(parent), name=name_of(wanted.path))
                elif not (any_outcome and ranges.contains(plan.unsuccessful, index) and code in _ABSENT):
                    text = problem if plan.is_single else f"task {tasks[:200]}: {problem}"
                    hint = f"see `gpulayer job status {wanted.job}`"
                    raise (Unreachable if code == "unreachable" else NotFound)(text, hint=hint)
            elif tree is not None:
                tree.take(frame)

    try:
        await collect(node, plan, wanted.path, Sink(take), any_outcome=any_outcome)
    finally:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(close)
    return skipped
