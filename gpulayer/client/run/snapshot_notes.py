"""Tell a user what a new snapshot has. Pure."""

from collections.abc import Iterator

from gpulayer.files.jobs.project import is_output
from gpulayer.files.snapshots.plan import Plan
from gpulayer.files.snapshots.private_plan import NAMED_BYTES_MAX
from gpulayer.model.jobs.run.code import changed_text
from gpulayer.model.trees.ways import PRIVATE_COPY, left_out_text
from gpulayer.model.units import format_bytes


def plan_notes(plan: Plan, *, has_earlier_jobs: bool = False) -> Iterator[str]:
    if plan.shared:
        yield f"  shared with the project, also for writing: {changed_text(sorted(plan.shared))}"
    if copied := changed_text(sorted(plan.copied_whole)):
        yield f"  copied, so the job's changes stay in its snapshot (--link shares a table or a cache): {copied}"
    if plan.uncopyable:
        yield f"  {left_out_text(PRIVATE_COPY, plan.uncopyable)}"
    if named := _named_outputs(plan):
        yield f"warning: the command names {changed_text(named)}, so the job starts with its earlier files"
        yield "  a program may resume from them; to start from nothing, name a new directory"
        if has_earlier_jobs:
            yield "  if a job in --after writes there, its files replace older ones; --copy-output keeps both"
    if plan.too_large:
        names = changed_text(plan.too_large)
        limit = format_bytes(NAMED_BYTES_MAX)
        yield f"warning: the job lacks {names}: a snapshot copies at most {limit} of outputs, and only readable ones"
        yield "  to resume from it, name only the checkpoint that you need, or give it to --link"


def _named_outputs(plan: Plan) -> list[str]:
    """Return the whole directories of outputs that are copied. The command may mean only to write to them."""
    named = {f"{path}/" for path in plan.copied_for.values()}
    directories = named.intersection(plan.copied_whole)
    return sorted(path for path in directories if is_output(path.removesuffix("/"), plan.outputs))
