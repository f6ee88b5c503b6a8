"""Find the frozen code of the jobs that a new job runs after, and compare it with the project. Blocks."""

import os
import warnings
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import NamedTuple

from msgspec.structs import replace

from gpulayer.client.connecting.transport import Transport
from gpulayer.client.methods import calls
from gpulayer.model.errors import InvalidRequest, NotFound, Refused, escaped
from gpulayer.model.jobs.files.inputs import job_and_task
from gpulayer.model.jobs.run.code import Code, changed_text
lazy from gpulayer.files.snapshots.frozen_code import differing_code
lazy from gpulayer.files.snapshots.manifest import read_manifest
lazy from gpulayer.model.jobs.job import JobSpec
lazy from gpulayer.wire.api.jobs import JobStatusJson

OTHER_CODE_WARNING = "warning: its code differs from that of"


class Awaited(NamedTuple):
    """A job that the new one runs after, and that has a snapshot of the same project."""

    text: str
    """As given to --after."""
    name: str
    snapshot: str


def status_of_run(transport: Transport, job: str, task: int | None) -> JobStatusJson:
    """Return the status of the job, or of the run that has this task. After `rerun --failed`, their code may differ."""
    call = calls.find_job(job, task)
    return transport.call(call if task is None else replace(call, path=f"{call.path}&earlier_runs=true"))


def code_in(status: JobStatusJson) -> Code | None:
    """Return a job's recorded code, without its snapshot."""
    origin = status.get("origin")
    if not origin or not (found := origin.get("code")):
        return None
    return Code(
        basis=found["basis"],
        project=found["project"],
        commit=found["commit"],
        changes=found["changes"],
        program=found["program"],
    )


def snapshot_in(status: JobStatusJson) -> str | None:
    origin = status.get("origin")
    code = origin.get("code") if origin else None
    return code["snapshot"] if code else None


def require_snapshot_here(status: JobStatusJson) -> str:
    """Return a job's snapshot. Raises Refused."""
    if (snapshot := snapshot_in(status)) is None:
        message = f"job {status['name']} has no snapshot that you can see, so its code is not available"
        raise Refused(message, hint="only a snapshot, as from gpulayer run --private-copy, keeps a job's code")
    if not os.path.isdir(snapshot):
        message = escaped(f"the snapshot of {status['name']} is gone, or on another machine: {snapshot}")
        raise Refused(message, hint="use a machine that sees the job's project")
    return snapshot


def awaited_code(transport: Transport, spec: JobSpec) -> tuple[str, Code, str]:
    """Return the name, the code and the snapshot of the job whose code --same-code means. Raises GpulayerError."""
    statuses = [_status_of(transport, text) for text in spec.dependencies]
    frozen = [status for status in statuses if snapshot_in(status)] or statuses
    snapshot = require_snapshot_here(frozen[0])
    codes = [code for code in map(code_in, frozen) if code is not None]
    if len({code.identity for code in codes}) > 1:
        names = changed_text(sorted(status["name"] for status in frozen))
        raise InvalidRequest(
            f"--same-code: these jobs differ in their code: {names}", hint="run after only one of them"
        )
    if not f"{os.path.realpath(spec.workdir or '')}/".startswith(f"{codes[0].project}/"):
        message = escaped(f"--same-code: {frozen[0]['name']} belongs to the project {codes[0].project}")
        raise InvalidRequest(message, hint="run the command in that directory")
    return frozen[0]["name"], codes[0], snapshot


def awaited_snapshots(transport: Transport, spec: JobSpec, project: str) -> Iterator[Awaited]:
    for text in spec.dependencies:
        with suppress(NotFound, InvalidRequest):  # the submit reports these
            status = _status_of(transport, text)
            code = code_in(status)
            if code is not None and code.project == project and (snapshot := snapshot_in(status)):
                yield Awaited(text, status["name"], snapshot)


def awaited_code_notes(transport: Transport, spec: JobSpec, own: Code, *, has_same_code: bool) -> Iterator[str]:
    """Warn if awaited outputs may not reach the job, fit its code, or be those of the task that it names."""
    for text, name, snapshot in awaited_snapshots(transport, spec, own.project):
        if own.snapshot is None:
            yield f"warning: the outputs of {name} are in its snapshot, but this job works in the project"
        with suppress(OSError):  # the job's start reports that
            manifest = read_manifest(snapshot)
            if not has_same_code and (differing := differing_code(snapshot, manifest, own.project)):
                yield f"{OTHER_CODE_WARNING} {name}: {changed_text(differing)}"
                yield f"  add --same-code to run it in the code of {name}"
            follows_each_task = text in spec.after_each and spec.completions is not None
            if manifest.role != "sweep" and (follows_each_task or job_and_task(text)[1] is not None):
                yield f"warning: the tasks of {name} share one directory, so this job gets what any of them has written"


def warn_of_other_code(job: str, notes: Iterable[str]) -> None:
    """Warn a program, which has no terminal for the notes."""
    for text in notes:
        if text.startswith(OTHER_CODE_WARNING):
            message = f"job {job}: {text.removeprefix('warning: ')} (same_code=True runs it in that code)"
            # If warnings are errors, the caller must still get the handle of the job that now exists.
            with suppress(UserWarning):
                warnings.warn(message, stacklevel=4)


def _status_of(transport: Transport, dependency: str) -> JobStatusJson:
    return status_of_run(transport, *job_and_task(dependency.partition(":")[0]))
