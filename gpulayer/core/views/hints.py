"""Fit the hint of a reason to its job and to its reader. The default hints are declared in model/reasons.

`JOB` in a hint is a placeholder for the job's name. In the default hints, `TASK` is that or the name of an array's
task, and `RERUN` is the command that runs the unfinished work again. Clauses are separated by `; `, and commands are in
backticks.
"""

import re
from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from gpulayer.core.cluster.services.resumed_services import has_files_to_resume
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.run.code import Snapshot
from gpulayer.model.reasons.catalog import kind_of
from gpulayer.model.reasons.commands import CANCELLED
from gpulayer.model.reasons.exits import EXIT_NONZERO, EXIT_ZERO, INTERRUPTED, OUT_OF_MEMORY, SIGNAL
from gpulayer.model.reasons.files import SANDBOX_FULL
from gpulayer.model.reasons.health import LISTENS_ELSEWHERE, NOT_LISTENING
from gpulayer.model.reasons.kind import codes_of
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.serving.notebooks import copy_command, is_given_notebook
from gpulayer.model.state.cluster import Job

# Bounds what one job adds to a list of jobs. A job of an earlier release may have megabytes of labels.
TEXT_CHARS_MAX = 4096
_RESUMABLE = codes_of(CANCELLED, EXIT_NONZERO, SIGNAL, OUT_OF_MEMORY, SANDBOX_FULL, INTERRUPTED)
# The words of the C library, Python, Node.js, data loaders and transformers.
_MISSING_FILE = re.compile(
    r"no such file|not ?found|ENOENT|no file named|does(?: not|n't) (?:exist|appear to have)|not a local folder"
    r"|(?:cannot|can't|could not|couldn't|unable to) (?:find|open|load)|incorrect path|repo id must",
    re.IGNORECASE,
)


def hint_of(reason: Reason) -> str:
    """Return the reason's own hint, or else the one that is declared for its code."""
    return reason.hint or kind_of(reason.code).hint


def with_hint(reason: Reason, job_name: str, *, task: int | None = None, is_array: bool = False) -> Reason:
    """Return the reason with its own or its code's default hint, and the placeholders filled in."""
    values = {
        "JOB": job_name,
        "TASK": job_name if task is None else f"{job_name}.{task}",
        "RERUN": f"gpulayer job rerun {job_name}{' --failed' if is_array else ''}",
    }
    hint = re.sub(r"\b(?:JOB|TASK|RERUN)\b", lambda found: values[found[0]], hint_of(reason))
    text = reason.text if len(reason.text) <= TEXT_CHARS_MAX else f"{reason.text[: TEXT_CHARS_MAX - 1]}…"
    return replace(reason, text=text, hint=hint[:TEXT_CHARS_MAX])


def with_job_hint(reason: Reason, job: Job, index: int | None = None) -> Reason:
    """Like `with_hint`, and fit the hint to the job's state and options. `index` is the replica that it is about."""
    if reason.code == EXIT_ZERO.code and job.spec.kind == "batch" and not reason.hint:
        return reason  # the default hint is for a service, which should not have exited
    fitted = replace(reason, hint="; ".join(filter(None, _clauses_of_hint(reason, job))))
    is_array = job.tasks is not None
    return with_hint(fitted, job.name, task=index if is_array else None, is_array=is_array)


def _clauses_of_hint(reason: Reason, job: Job) -> Iterator[str]:
    has_ended = job.outcome is not None
    can_resume = has_ended and job.spec.can_resume and reason.code in _RESUMABLE
    if reason.code == CANCELLED.code and job.stopping is not None and not has_ended:
        yield "wait for it to exit, or kill it now with `gpulayer job cancel --force JOB`"
    elif has_ended and is_given_notebook(job):
        yield f"to copy its files into your own notebook, run `{copy_command(job.id, job.name, job.owner)}`"
    elif reason.code == CANCELLED.code and has_ended and has_files_to_resume(job):
        yield "`gpulayer job rerun JOB --resume` starts it again with its files"
    elif not (reason.code == CANCELLED.code and can_resume):  # its usual hint would start it from the beginning
        yield hint_of(reason)
    if reason.code in (NOT_LISTENING.code, LISTENS_ELSEWHERE.code) and _may_have_no_port(job.spec):
        yield "if it needs no port, submit it with --no-port"
    if can_resume:
        yield "`gpulayer job rerun JOB --resume` continues from its checkpoint"


def missing_file_hint(snapshot: Snapshot | None, output: Sequence[str]) -> str:
    """Return the hint for a failed run whose last output names a missing file, or else an empty string."""
    if snapshot is None or not any(map(_MISSING_FILE.search, output)):
        return ""
    # The names of the paths are the user's text, so they stand in the status and not in a hint.
    lacks = "earlier outputs and " if snapshot.left_out else ""
    return (
        f"if a file was missing: its snapshot lacks {lacks}whatever lies beside the project, "
        "unless it is given to --link, or listed under `links` in [tool.gpulayer]"
    )


def _may_have_no_port(spec: JobSpec) -> bool:
    """Return whether --no-port would be accepted, and could be what the user meant."""
    has_http_check = spec.check is not None and spec.check.path is not None
    uses_port = any("$PORT" in word or "${PORT" in word for word in spec.argv)
    return not (spec.is_relayed or has_http_check or uses_port or spec.ports > 1)


def for_user(reason: Reason, owner: str, *, is_owner: bool) -> Reason:
    """Fit a hint to a caller with the role `user`, who has no shell on the nodes and changes only their own jobs."""
    if not reason.hint:
        return reason
    if not is_owner:
        return replace(reason, hint=f"only {f'its owner {owner} or ' if owner else ''}an administrator can act on it")
    return replace(reason, hint=f"ask an administrator: {reason.hint}") if kind_of(reason.code).needs_admin else reason
