"""Tell a user what a new snapshot has, and how to declare what has been guessed. Pure."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence

from gpulayer.client.repeated_notes import Detail
from gpulayer.files.jobs.project import is_output
from gpulayer.files.snapshots.plan import Plan
from gpulayer.files.snapshots.private_plan import NAMED_BYTES_MAX
from gpulayer.files.snapshots.protection import shared_weights
from gpulayer.model.jobs.code import changed_text
from gpulayer.model.trees.ways import PRIVATE_COPY, left_out_text
from gpulayer.model.units import format_bytes

_CHOICES_MAX = 8


def plan_notes(plan: Plan, *, has_earlier_jobs: bool = False) -> Iterator[str]:
    if plan.shared:
        yield Detail(f"  shared with the project, also for writing: {changed_text(sorted(plan.shared))}")
    if copied := _unexpected_copies(plan):
        yield Detail(f"  copied as they are now: {changed_text(copied)}")
    if outputs := set(plan.left_out).difference(plan.uncopyable):
        yield Detail(f"  left out as earlier outputs: {changed_text(sorted(outputs))} (see --copy-output)")
    if plan.uncopyable:
        yield Detail(f"  {left_out_text(PRIVATE_COPY, plan.uncopyable)}")
    if named := _named_outputs(plan):
        yield f"warning: the command names {changed_text(named)}, so the job starts with its earlier files"
        yield "  a program may resume from them; to start from nothing, name a new directory"
        if has_earlier_jobs and plan.is_private:
            yield "  if a job in --after writes there, it gets only that job's files; --copy-output keeps both"
    if plan.too_large:
        names = changed_text(plan.too_large)
        limit = format_bytes(NAMED_BYTES_MAX)
        yield f"warning: the job lacks {names}: a snapshot copies at most {limit} of outputs, and only readable ones"
        yield "  to resume from it, name only the checkpoint that you need, or give it to --link"
    if weights := shared_weights(plan):
        yield f"warning: a job that saves to {changed_text(weights)} overwrites the project's and other jobs' files"
    if not plan.is_private and (plan.guessed_links or plan.left_out):
        yield Detail("\n".join(_declaration(plan)))


def _named_outputs(plan: Plan) -> list[str]:
    """Return the whole directories of outputs that are copied. The command may mean only to write to them."""
    named = {f"{path}/" for path in plan.copied_for.values()}
    directories = named.intersection(plan.copied_whole)
    return sorted(path for path in directories if is_output(path.removesuffix("/"), plan.outputs))


def _unexpected_copies(plan: Plan) -> list[str]:
    if plan.is_private:
        return sorted(plan.copied_whole)
    directories = tuple(plan.copied_whole)
    return sorted([*directories, *(path for path in plan.data if not path.startswith(directories))])


def _declaration(plan: Plan) -> Iterator[str]:
    """Each path that was guessed is a choice: as a link, as an output, or with neither as a private copy."""
    links = sorted({*plan.declared_links, *plan.guessed_links})
    outputs = sorted(plan.left_out)
    yield "  to decide instead of these guesses, put this into pyproject.toml, with your choice of the paths:"
    yield "    [tool.gpulayer]"
    yield "    private = true"
    yield f"    # links = {_toml_list(links)}  # shared, also for writing"
    yield f"    # outputs = {_toml_list(outputs)}  # empty in each job"


def _toml_list(paths: Sequence[str]) -> str:
    return json.dumps([path for path in paths if path.isprintable()][:_CHOICES_MAX], ensure_ascii=False)
