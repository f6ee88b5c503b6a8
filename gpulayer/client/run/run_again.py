"""Rerun a job from `gpulayer run`, as the same experiment or with a note of how it differs. Blocks."""

import os
import shlex
import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from typing import Any, NamedTuple, cast

from msgspec.structs import replace

from gpulayer.client.connecting.transport import Transport
from gpulayer.client.methods import calls
from gpulayer.client.methods.calls import Call
from gpulayer.client.requests import JobRequest
from gpulayer.client.run import origin, recorded_variables, run_code
from gpulayer.client.run.earlier_code import code_in, snapshot_in, status_of_run
from gpulayer.client.run.linked_record import with_linked_record
from gpulayer.client.run.recorded_variables import Recorded
from gpulayer.client.run.run_code import Prepared
from gpulayer.client.run.run_sharing import options_of
from gpulayer.model.errors import GpulayerError, InvalidRequest, NotFound, Refused, escaped
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.names.variant_names import variant_name
from gpulayer.model.jobs.run.code import Code, changed_text
from gpulayer.model.jobs.run.repeated_variables import differences, repeated
from gpulayer.model.jobs.run.snapshot_paths import moved
lazy from gpulayer.files.snapshots.received import PROJECT, givers_to
lazy from gpulayer.wire.api.job_spec import SPEC_KEYS, spec_from_json
lazy from gpulayer.wire.api.jobs import JobStatusJson
lazy from gpulayer.wire.api.responses.job_actions import RerunJobJson

_NAMES_SHOWN_MAX = 12
_WARNING = "warning: "


class Choices(NamedTuple):
    recorded_variables: bool = False
    current_code: bool = False


class Earlier(NamedTuple):
    id: str
    spec: JobSpec
    code: Code | None
    """As recorded, without its snapshot."""
    snapshot: str | None
    checkpoint: str | None


def earlier_run(transport: Transport, job: str, call: Call[RerunJobJson]) -> Earlier:
    """Return the run that `call` repeats."""
    return earlier_of(transport, status_of_run(transport, job, cast(dict[str, Any], call.body).get("task")))


def earlier_of(transport: Transport, status: JobStatusJson) -> Earlier:
    spec = _spec_of(transport, status["id"])
    assert status["origin"] is not None
    return Earlier(status["id"], spec, code_in(status), snapshot_in(status), status["origin"]["checkpoint"])


def _spec_of(transport: Transport, job_id: str) -> JobSpec:
    document: dict[str, Any] = transport.call(calls.get(f"{calls.job_path(job_id)}/spec"))
    return spec_from_json({key: value for key, value in document.items() if key in SPEC_KEYS})


def rerun(
    transport: Transport,
    call: Call[RerunJobJson],
    earlier: Earlier,
    choices: Choices,
    streams: Mapping[str, object] | None,
    on_note: Callable[[str], None],
) -> RerunJobJson:
    """Repeat a rerun that was refused for want of an origin."""
    body = cast(dict[str, Any], call.body)
    recorded = recorded_variables.read(earlier.id)
    callers = origin.shell_variables(()) | origin.variables_of_agent(transport)
    takes_recorded = choices.recorded_variables or earlier.snapshot is not None
    if choices.recorded_variables and recorded is None:
        message = f"the variables of {earlier.spec.name} are not in {recorded_variables.directory()}"
        raise Refused(message, hint="rerun it on the machine that has submitted it, or omit --recorded-variables")
    variables = repeated(recorded.variables, callers) if takes_recorded and recorded else callers

    spec = _spec_to_run(earlier, choices)
    if earlier.snapshot is not None and not _continues(body):
        _require_givers(transport, earlier.id, earlier.spec, earlier.snapshot)
    if _is_variant(body):
        spec = replace(spec, name=variant_name(spec.name, body.get("task")), argv=tuple(body.get("command", spec.argv)))
    try:
        nodes = origin.find_nodes(transport, _with_its_program(earlier, spec), variables)
    except InvalidRequest as error:
        if recorded is not None and variables.get("PATH") != recorded.variables.get("PATH"):
            error.hint = f"it ran with another PATH; to repeat it: {_command(earlier, body, '--recorded-variables')}"
        raise
    prepared = _prepared(earlier, spec, variables, choices, body)
    changes = {"command": list(prepared.spec.argv), "workdir": prepared.spec.workdir} if _is_variant(body) else {}

    def send(given: dict[str, Any]) -> RerunJobJson:
        return transport.call(replace(call, body={**body, **changes, "origin": given}))

    run = origin.Run(JobRequest(spec=prepared.spec, is_named=True), None, streams, current_code=choices.current_code)
    is_new_snapshot = prepared.spec.workdir != earlier.spec.workdir
    if is_new_snapshot:
        prepared = with_linked_record(prepared, earlier.snapshot)
    response = origin.send_job(transport, run, prepared, variables, nodes, send, on_note, is_new_snapshot)
    for text in _code_notes(earlier, prepared, choices, body):
        on_note(text)
    for text in _variable_notes(earlier, recorded, callers, takes_recorded, body):
        on_note(text)
    for text in _input_notes(transport, earlier, response["id"]):
        on_note(text)
    return response


def rerun_with_warnings(transport: Transport, call: Call[RerunJobJson], job: str, choices: Choices) -> RerunJobJson:
    """Rerun a job for a program, which has no terminal for the notes."""
    notes: list[str] = []
    response = rerun(transport, call, earlier_run(transport, job, call), choices, None, notes.append)
    for text in notes:
        if text.startswith(_WARNING):
            warnings.warn(f"job {response['name']}: {text.removeprefix(_WARNING)}", stacklevel=4)
    return response


def _is_variant(body: Mapping[str, Any]) -> bool:
    """Return whether the new job gets a name and a directory of its own (core/views/variants.py)."""
    return "command" in body or "task" in body


def _continues(body: Mapping[str, Any]) -> bool:
    return bool(body["failed"] or body.get("resume")) and not _is_variant(body)


def _require_givers(transport: Transport, job: str, spec: JobSpec, snapshot: str) -> None:
    """Raise Refused if a job that has given files to this one has been pruned."""
    givers = givers_to(snapshot)
    snapshots = {}
    for id in spec.dependencies if givers else ():
        with suppress(NotFound):
            snapshots[id] = snapshot_in(transport.call(calls.find_job(id)))
    from_project = None if None in snapshots.values() else givers.get(PROJECT)
    for id in spec.dependencies:
        if id not in snapshots and (path := givers.get(id, from_project)):
            message = f"{spec.name} has received files such as {path} from {id}, which has been pruned"
            again = f"gpulayer run --after-any {job} --same-code CMD"
            hint = f"a rerun would lack them; to start with this job's code, those files and its own outputs: {again}"
            raise Refused(escaped(message), hint=escaped(hint))


def _prepared(
    earlier: Earlier, spec: JobSpec, variables: Mapping[str, str], choices: Choices, body: Mapping[str, Any]
) -> Prepared:
    if earlier.snapshot is None or earlier.code is None:
        # What has failed or stopped is continued in its place, whatever the command.
        if not _is_variant(body) or ("task" not in body and (body["failed"] or body.get("resume"))):
            return run_code.in_place(spec, variables)
        prepared = run_code.in_snapshot(spec, variables, earlier.checkpoint)
        cause = f"the job gets a snapshot, so that it does not overwrite the results of {earlier.spec.name}"
        notes = [cause, *prepared.notes]
        if earlier.checkpoint is not None and "task" not in body:
            notes.append(f"it lacks the earlier saves; to continue them: {_command(earlier, body, '--resume')}")
        return prepared._replace(notes=notes)
    continues = _continues(body)
    if choices.current_code:
        options = options_of(earlier.snapshot)
        continued = earlier.snapshot if continues else None
        return run_code.in_snapshot(spec, variables, earlier.checkpoint, options, continues=continued)
    if "command" in body:
        # The new command stays as it was typed, since it may name an output in the earlier snapshot.
        in_project = replace(moved(spec, earlier.snapshot, earlier.code.project), argv=spec.argv)
        return run_code.in_earlier_code(in_project, variables, earlier.code, earlier.snapshot, gets_its_outputs=False)
    return run_code.in_same_code(spec, variables, earlier.code, earlier.snapshot, continues=continues)


def _with_its_program(earlier: Earlier, spec: JobSpec) -> JobSpec:
    """A new command may begin with a script that only the project has so far, such as ./evaluate.sh."""
    is_new = spec.argv[0] != earlier.spec.argv[0] and "/" in spec.argv[0]
    if not is_new or earlier.snapshot is None or earlier.code is None:
        return spec
    is_frozen = os.path.exists(os.path.join(spec.workdir or "", spec.argv[0]))
    return spec if is_frozen else moved(spec, earlier.snapshot, earlier.code.project)


def _spec_to_run(earlier: Earlier, choices: Choices) -> JobSpec:
    if earlier.snapshot is None or earlier.code is None:
        return earlier.spec
    if choices.current_code:
        return moved(earlier.spec, earlier.snapshot, earlier.code.project)
    if not os.path.isdir(earlier.snapshot):
        message = f"the snapshot of {earlier.spec.name} is gone, or on another machine: {earlier.snapshot}"
        raise Refused(message, hint="add --current-code to run the project as it is now")
    return earlier.spec


def _code_notes(earlier: Earlier, prepared: Prepared, choices: Choices, body: Mapping[str, Any]) -> Iterator[str]:
    if earlier.code is None:
        return
    if earlier.snapshot is not None and not choices.current_code:
        yield f"it has the earlier job's code; for today's: {_command(earlier, body, '--current-code')}"
        return
    before = earlier.code
    now = prepared.record.code
    if earlier.snapshot is None and now.snapshot is not None:
        # The record of a snapshot covers more files, so it would always differ.
        now = run_code.in_place(earlier.spec, prepared.variables).record.code
    if "unknown" in (before.basis, now.basis):
        yield "warning: whether its code is that of the earlier job is unknown"
    elif before.commit != now.commit:
        commits = f"{(now.commit or 'none')[:12]}, and the earlier job had {(before.commit or 'none')[:12]}"
        yield f"warning: its code differs: it has the commit {commits}"
    elif before.changes != now.changes:
        what = "uncommitted changes" if now.basis == "git" else "files of its command"
        yield f"warning: its code differs: the {what} are not those of the earlier job"
    if earlier.snapshot is None and before.program not in (None, now.program):
        yield f"warning: its program is {now.program}, and the earlier job's was {before.program}"


def _input_notes(transport: Transport, earlier: Earlier, job_id: str) -> Iterator[str]:
    """A rerun follows the latest run of each job that it waits for, whose outputs may differ."""
    if not earlier.spec.dependencies:
        return
    with suppress(GpulayerError):  # the job has been submitted, and must be reported
        newer = sorted({*_spec_of(transport, job_id).dependencies} - {*earlier.spec.dependencies})
        if newer:
            yield f"warning: it follows later runs of the jobs that the earlier job followed: {changed_text(newer)}"


def _variable_notes(
    earlier: Earlier,
    recorded: Recorded | None,
    callers: Mapping[str, str],
    takes_recorded: bool,
    body: Mapping[str, Any],
) -> Iterator[str]:
    if recorded is None:
        yield "warning: it has this shell's variables; those of the earlier job were not recorded on this machine"
        return
    if missing := [name for name in recorded.credentials if name not in callers]:
        yield f"warning: credentials are not recorded, and this shell lacks {changed_text(missing, _NAMES_SHOWN_MAX)}"
    checksums = recorded_variables.credential_checksums(callers)
    if other := [name for name, checksum in checksums.items() if recorded.credentials.get(name) != checksum]:
        names = changed_text(other, _NAMES_SHOWN_MAX)
        yield f"warning: these look like credentials, so they come from this shell, where they differ: {names}"
    if not (differing := differences(recorded.variables, callers)):
        return
    names = changed_text(differing, _NAMES_SHOWN_MAX)
    if takes_recorded:
        yield f"it has the earlier job's variables, and not this shell's, which differ: {names}"
        yield "  to change one, repeat the command after: -- env NAME=VALUE"
    else:
        yield f"warning: it has this shell's variables, which differ: {names}"
        yield f"  to repeat the earlier job: {_command(earlier, body, '--recorded-variables')}"


def _command(earlier: Earlier, body: Mapping[str, Any], option: str) -> str:
    job = f"{earlier.id}.{body['task']}" if "task" in body else earlier.id
    repeated_options = [f"--{key}" for key in ("failed", "resume") if body.get(key)]
    command = ["--", *body["command"]] if "command" in body else []
    return shlex.join(["gpulayer", "job", "rerun", job, *repeated_options, option, *command])
