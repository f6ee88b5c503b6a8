"""Submit a job that runs in this process's directory, with its variables and under its account. Blocks.

find_nodes   which nodes see the directory, and have the program and the account
_prepared    the code is recorded, or copied to a snapshot
store_shell  the variables go to those nodes, and to no other
submit       the job names only their id
"""

import os
import sys
import time
from binascii import b2a_base64
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple, cast
lazy import resource
lazy from datetime import datetime

from msgspec import to_builtins
from msgspec.structs import replace

from gpulayer.client.connecting.transport import Transport
from gpulayer.client.methods import calls, cluster_calls
from gpulayer.client.requests import JobRequest
from gpulayer.client.run.named_snapshots import named_snapshots
from gpulayer.client.run.programs import files_to_execute
from gpulayer.files.jobs.project import NO_OPTIONS, Sharing, declared_torchrun_variables, sharing_of
from gpulayer.model.errors import InvalidRequest, NotFound, PermissionDenied, Refused, Unreachable
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.run.code import Code
from gpulayer.model.jobs.run.origin import MARKER_PREFIX, VARIABLES_BYTES_MAX
from gpulayer.model.jobs.run.shell_variables import passed_on
from gpulayer.system.host import NAME
lazy from gpulayer.client.run import recorded_variables, run_code
lazy from gpulayer.client.run.earlier_code import awaited_code, awaited_code_notes, warn_of_other_code
lazy from gpulayer.client.run.environment_check import require_environment
lazy from gpulayer.client.run.linked_record import with_linked_record
lazy from gpulayer.client.run.run_code import Prepared
lazy from gpulayer.client.run.submitted_code import with_guard
lazy from gpulayer.client.transfers.bundle_source import UploadProgress
lazy from gpulayer.client.transfers.weight_upload import with_weights
lazy from gpulayer.files.snapshots.making import record_job, remove_snapshot
lazy from gpulayer.wire.api.jobs import JobStatusJson
lazy from gpulayer.wire.api.origins import StoredOriginJson, SurveyedJson, SurveyedNode
lazy from gpulayer.wire.api.responses.explain import DryRunJson
lazy from gpulayer.wire.api.responses.job_actions import SubmittedJson

# The codes of the two refusals.
OTHER_ACCOUNT = "other_account"
NOT_SHARED = "directory_not_shared"
_PYTHONS_LOCALES = ("C.UTF-8", "C.utf8", "UTF-8")
_SHIP_IT = "submit the job with a bundle instead"
_OPEN_FILES_MAX = 2**31 - 1


class Run(NamedTuple):
    request: JobRequest
    """It has a workdir, and no checkpoint."""
    checkpoint: str | None
    streams: Mapping[str, object] | None = None
    forced_variables: Sequence[str] = ()
    """Passed on even if they describe this host."""
    snapshot: bool | None = None
    """None leaves the choice to the project, and to the jobs that this one runs after."""
    sharing: Sharing = NO_OPTIONS
    private_copy: bool = False
    same_code: bool = False
    """Its snapshot has the code of the job that it runs after."""
    current_code: bool = False
    """An edit does not hold it."""
    resume: bool = False
    """It may continue from the saves of another experiment."""


def run_of(request: JobRequest) -> Run:
    """Move a request to the current directory, unless it has a workdir. Raises InvalidRequest."""
    calls.body_of(request)  # rejects anything else
    spec = request.spec
    needs_sandbox = spec.bundle or spec.image or spec.reuse or spec.checkpoint_every_seconds
    if spec.kind != "batch" or needs_sandbox:
        message = "run takes a batch job without bundle, image, reuse and checkpoint_every_seconds"
        raise InvalidRequest(message, hint="use submit for this job")
    require_linux()
    in_place = replace(spec, workdir=spec.workdir or os.getcwd(), checkpoint=None)
    return Run(with_project_defaults(replace(request, spec=in_place, bundle=None)), spec.checkpoint)


def with_project_defaults(request: JobRequest) -> JobRequest:
    """Fill in the job options that [tool.gpulayer] has, and the request lacks."""
    if request.spec.torchrun_variables is not None:
        return request
    try:
        declared = declared_torchrun_variables(request.spec.workdir or "")
    except InvalidRequest:
        return request  # the choice of a snapshot reports this, and `--no-snapshot` works in spite of it
    return replace(request, spec=replace(request.spec, torchrun_variables=declared))


def with_snapshot_options(
    run: Run,
    snapshot: bool | None,
    private: bool,
    links: Sequence[str],
    outputs: Sequence[str],
    same_code: bool,
    copy_outputs: Sequence[str] = (),
) -> Run:
    """Each of the last five asks for a snapshot. Raises InvalidRequest."""
    directory = os.path.realpath(run.request.spec.workdir or "")
    copied = tuple(os.path.normpath(os.path.join(directory, path)) for path in copy_outputs)
    sharing = sharing_of(directory, links, outputs)._replace(copied_outputs=copied)
    if same_code and not run.request.spec.dependencies:
        raise InvalidRequest("--same-code takes the code of an earlier job", hint="name that job with --after")
    if same_code and (snapshot is False or sharing != NO_OPTIONS):
        message = "--same-code repeats the earlier job's snapshot, with its links and outputs"
        raise InvalidRequest(message, hint="remove --no-snapshot, --link, --outputs and --copy-output")
    if same_code:
        return run._replace(snapshot=True, same_code=True)
    if sharing == NO_OPTIONS and not private:
        return run._replace(snapshot=snapshot)
    if snapshot is False:
        message = "a private copy, links and outputs describe a snapshot, and the job is to have none"
        raise InvalidRequest(message, hint="remove them, or --no-snapshot")
    return run._replace(snapshot=True, sharing=sharing, private_copy=private)


def with_consent(run: Run, *, current_code: bool, resume: bool) -> Run:
    """Raises InvalidRequest."""
    if current_code and run.snapshot:
        raise InvalidRequest("--current-code takes later edits, and a snapshot does not", hint="remove one of them")
    if resume and run.checkpoint is None:
        raise InvalidRequest("--resume continues from the saves of another job", hint="name them with --checkpoint")
    return run._replace(current_code=current_code, resume=resume)


def require_linux() -> None:
    if sys.platform != "linux":
        raise _not_linux()


def _not_linux() -> Refused:
    message = f"run uses this machine's directory and programs, and no node can use those of {NAME}"
    return Refused(message, hint=_SHIP_IT, code=NOT_SHARED)


def programs_of(spec: JobSpec, variables: Mapping[str, str]) -> list[str]:
    """Return the files that a node needs for the command. Raises InvalidRequest if the job cannot start."""
    directory = spec.workdir or ""
    if not os.path.isdir(directory):
        raise InvalidRequest(f"{directory} is not a directory on this machine", hint="check the path", field="workdir")
    try:
        return files_to_execute(spec.argv[0], directory, dict(spec.env).get("PATH", variables.get("PATH", os.defpath)))
    except InvalidRequest:
        if spec.setup is None and not spec.dependencies:
            raise
        return []  # an earlier step may build it


def find_nodes(transport: Transport, spec: JobSpec, variables: Mapping[str, str] = os.environ) -> list[SurveyedNode]:
    """Return every node's verdict. Raises Refused unless at least one can run the job."""
    if sys.platform != "linux":
        raise _not_linux()
    assert spec.workdir is not None
    programs = programs_of(spec, variables)
    directory = os.stat(spec.workdir)
    body = {
        "directory": spec.workdir,
        "programs": programs,
        "machine": os.uname().machine,
        "inode": f"{directory.st_dev}:{directory.st_ino}",
        **_identity(),
    }
    survey: SurveyedJson = transport.call(calls.post("/v1/origins/survey", body))
    if not survey["is_complete"]:
        survey = _survey_with_marker(transport, spec.workdir, body)
    chosen = [node for node in survey["nodes"] if spec.may_run_on(node["node"])]
    if not chosen:
        raise Refused("no node has a name that the job allows", hint="see gpulayer node list")
    if len(usable_names(chosen)) < (spec.nodes or 1) and any(node["lacks"] for node in chosen):
        raise _refusal(spec.workdir, chosen)
    return chosen


def usable_names(nodes: Iterable[SurveyedNode]) -> list[str]:
    return [node["node"] for node in nodes if node["lacks"] is None]


def _survey_with_marker(transport: Transport, directory: str, body: Mapping[str, object]) -> SurveyedJson:
    """Another host may have another directory at the same path. Only a new file tells the two apart."""
    marker = os.urandom(16).hex()
    path = os.path.join(directory, f"{MARKER_PREFIX}{marker}")
    try:
        with suppress(OSError):  # in a read-only directory, the job stays on this host
            os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600))
        return transport.call(calls.post("/v1/origins/survey", {**body, "marker": marker}))
    finally:
        with suppress(OSError):
            os.unlink(path)


def _refusal(directory: str, nodes: Sequence[SurveyedNode]) -> Refused:
    lacking = [node for node in nodes if node["lacks"]]
    # This host's own reason is the one that the user can act on.
    first = max(lacking, key=lambda node: node["is_same_host"])
    why = f"{first['node']} {first['reason']}"
    if first["is_same_host"] and first["lacks"] == "account":
        return Refused(why, hint="connect with the role user under your own name", code=OTHER_ACCOUNT)
    how_many = "no node" if len(lacking) == len(nodes) else "too few nodes"
    return Refused(f"{how_many} can run the job as you in {directory}: {why}", hint=_SHIP_IT, code=NOT_SHARED)


def shell_variables(forced: Iterable[str]) -> dict[str, str]:
    """Return the variables of this process that a job gets."""
    if sys.platform != "linux":
        raise _not_linux()
    return passed_on(_without_pythons_locale(), os.uname().nodename) | {name: os.environ[name] for name in forced}


def variables_of_agent(transport: Transport) -> dict[str, str]:
    """Ask the daemon whether this client acts for an agent. Return what its jobs then get, or else nothing.

    A job inherits the agent's $GPULAYER_TOKEN, so it must get the same from --token, and never its person's.
    """
    if not transport.token or transport.call(cluster_calls.whoami(None))["role"] != "agent":
        return {}
    return {"GPULAYER_TOKEN": transport.token}


def _without_pythons_locale() -> dict[str, str]:
    """Return the environment with the shell's own LC_CTYPE. In the C locale, Python sets it at its start (PEP 538)."""
    variables = dict(os.environ)
    if variables.get("LC_CTYPE") not in _PYTHONS_LOCALES:
        return variables
    try:
        with open("/proc/self/environ", "rb") as file:
            at_start = dict(os.fsdecode(entry).partition("=")[::2] for entry in file.read().split(b"\0"))
    except OSError:
        return variables
    del variables["LC_CTYPE"]
    if "LC_CTYPE" in at_start:
        variables["LC_CTYPE"] = at_start["LC_CTYPE"]
    return variables


def store_shell(transport: Transport, prepared: Prepared, nodes: Iterable[SurveyedNode]) -> StoredOriginJson:
    """Give the variables and the fingerprints of the code to the usable nodes."""
    if sys.platform != "linux":
        raise _not_linux()
    variables = {**prepared.variables, "PWD": _shown_directory(prepared.spec.workdir or "")}
    content = os.fsencode("\0".join(f"{name}={value}" for name, value in variables.items()))
    if len(content) > VARIABLES_BYTES_MAX:
        largest = max(variables, key=lambda name: len(variables[name]))
        message = f"the variables have {len(content) // 1024} KiB, and the limit is {VARIABLES_BYTES_MAX // 1024} KiB"
        raise InvalidRequest(message, hint=f"unset the largest, {largest:.80}")
    listing = os.fsencode("\0".join(f"{each}={path}" for path, each in prepared.record.fingerprints.items()))
    body = {
        "nodes": usable_names(nodes),
        "variables": b2a_base64(content, newline=False).decode(),
        "umask": _umask(),
        "open_files": min(resource.getrlimit(resource.RLIMIT_NOFILE)[0], _OPEN_FILES_MAX),
        "fingerprints": b2a_base64(listing, newline=False).decode(),
        **_identity(),
    }
    return transport.call(calls.post("/v1/origins", body))


def submit(
    transport: Transport,
    run: Run,
    nodes: Sequence[SurveyedNode],
    begin: datetime | str | None,
    on_upload: Callable[[UploadProgress], None] | None,
    on_note: Callable[[str], None] = lambda _: None,
) -> SubmittedJson:
    call = calls.submit(run.request, None, begin, path="/v1/runs")
    if call.local_weights:  # first, because the nodes keep variables without a job only briefly
        call = with_weights(call, transport, on_upload)
    variables = shell_variables(run.forced_variables) | variables_of_agent(transport)
    prepared = with_linked_record(_prepared(transport, run, variables))
    if prepared.spec.dependencies:
        notes = awaited_code_notes(transport, prepared.spec, prepared.record.code, has_same_code=run.same_code)
        prepared = prepared._replace(notes=[*prepared.notes, *notes])
    spec = cast(dict[str, Any], call.body)
    if prepared.spec is not run.request.spec:
        spec = {**spec, "command": list(prepared.spec.argv), "workdir": prepared.spec.workdir}
    if prepared.spec.env != run.request.spec.env:
        spec = {**spec, "env": dict(prepared.spec.env)}
    body = {"spec": spec, "checkpoint": run.checkpoint}
    if run.checkpoint is not None and not run.resume:
        saves = os.walk(os.path.join(prepared.spec.workdir or "", run.checkpoint))
        body["saves"] = "some" if any(names for _, _, names in saves) else "none"

    def send(origin: dict[str, Any]) -> SubmittedJson:
        retries = calls.SubmitRetries()
        while True:
            try:
                return transport.call(replace(call, body={**body, "origin": origin}))
            except Unreachable as error:
                pause_seconds = retries.pause_after(error)
            time.sleep(pause_seconds)

    return send_job(transport, run, prepared, variables, nodes, send, on_note, is_new_snapshot=True)


def _prepared(transport: Transport, run: Run, variables: dict[str, str]) -> Prepared:
    spec = run.request.spec
    cause = run_code.wants_snapshot(transport, spec) if run.snapshot is None else None
    if not (run.snapshot or cause):
        return run_code.in_place(spec, variables)
    # A setup may install what the command needs.
    of_environment = (
        [] if spec.setup else require_environment(spec.argv, spec.workdir or "", variables | dict(spec.env))
    )
    if run.same_code:
        name, code, earlier = awaited_code(transport, spec)
        prepared = run_code.in_earlier_code(spec, variables, code, earlier, gets_its_outputs=True)
        return prepared._replace(notes=[f"it has the code of {name}", *prepared.notes, *of_environment])
    options = run_code.with_awaited_options(transport, spec, run.sharing)
    may_redirect = run.private_copy or bool(cause and spec.dependencies)  # the earlier job may be a private copy
    prepared = run_code.in_snapshot(spec, variables, run.checkpoint, options, may_redirect=may_redirect)
    why = [f"the job gets a snapshot, because {cause}"] if cause is not None and spec.dependencies else []
    return prepared._replace(notes=[*why, *prepared.notes, *of_environment])


def send_job[Submitted: "SubmittedJson"](
    transport: Transport,
    run: Run,
    prepared: Prepared,
    variables: Mapping[str, str],
    nodes: Sequence[SurveyedNode],
    send: Callable[[dict[str, Any]], Submitted],
    on_note: Callable[[str], None],
    is_new_snapshot: bool,
) -> Submitted:
    """Store the shell, call `send` with the `origin` of a submit or a rerun, and record `variables` for a rerun."""
    prepared = with_guard(transport, prepared, current_code=run.current_code)
    code = prepared.record.code
    if prepared.spec.completions:
        code = replace(code, variables=recorded_variables.keyed_digest(variables))
    try:
        stored = store_shell(transport, prepared, nodes)
        origin = {"id": stored["id"], "nodes": stored["nodes"], "streams": run.streams, "code": _code_to_json(code)}
        if named := named_snapshots(prepared.spec, prepared.variables):
            origin["named_snapshots"] = named
        response = send(origin)
    except InvalidRequest, NotFound, PermissionDenied, Refused:  # after any other error, the job may exist
        if is_new_snapshot and code.snapshot is not None:
            with suppress(OSError):
                remove_snapshot(code.snapshot.directory)
        raise
    if code.snapshot is not None:
        with suppress(OSError):  # `job prune --free` then keeps the snapshot, and says so
            record_job(code.snapshot.directory, response["id"])
    for text in prepared.notes:
        on_note(text)
    cluster = max(node.get("cluster", "") for node in nodes)  # a node that has not responded lacks it
    # Without a writable home, a job must still run. Its rerun says that nothing was recorded.
    with suppress(OSError):
        recorded_variables.save(response["id"], cluster, variables)
    if cluster:
        recorded_variables.sweep(cluster, lambda: _listed_jobs(transport))
    return response


def _listed_jobs(transport: Transport) -> set[str]:
    listed: set[str] = set()
    cursor = None
    while True:
        page, cursor = transport.call(cluster_calls.jobs_page({"state": "all"}, cursor))
        listed.update(job["id"] for job in page)
        if not cursor:
            return listed


def _code_to_json(code: Code) -> dict[str, Any]:
    document: dict[str, Any] = to_builtins(code)
    if code.snapshot is None:
        return document
    # The cluster adds the jobs that this one runs after.
    keys = ("directory", "has_environment", "is_private", "has_task_directories", "left_out", "left_out_count")
    return {**document, "snapshot": {key: document["snapshot"][key] for key in keys}}


def dry_run(transport: Transport, run: Run, nodes: Iterable[SurveyedNode]) -> DryRunJson:
    origin = {"id": "0" * 32, "nodes": usable_names(nodes)}
    body = {"spec": run.request.body(), "origin": origin, "checkpoint": run.checkpoint}
    return transport.call(calls.post("/v1/runs?dry_run=1", body))


def run_here(
    transport: Transport,
    request: JobRequest,
    begin: datetime | str | None,
    on_upload: Callable[[UploadProgress], None] | None,
    snapshot: bool | None,
    private_copy: bool = False,
    links: str | Sequence[str] = (),
    outputs: str | Sequence[str] = (),
    same_code: bool = False,
    copy_outputs: str | Sequence[str] = (),
    current_code: bool = False,
    resume: bool = False,
) -> SubmittedJson:
    """Take all steps."""
    links = [links] if isinstance(links, str) else links
    outputs = [outputs] if isinstance(outputs, str) else outputs
    copy_outputs = [copy_outputs] if isinstance(copy_outputs, str) else copy_outputs
    run = with_snapshot_options(run_of(request), snapshot, private_copy, links, outputs, same_code, copy_outputs)
    run = with_consent(run, current_code=current_code, resume=resume)
    notes: list[str] = []
    response = submit(transport, run, find_nodes(transport, run.request.spec), begin, on_upload, notes.append)
    warn_of_other_code(response["name"], notes)
    return response


def require_run(status: JobStatusJson) -> None:
    if not status.get("origin"):
        message = f"job {status['name']} is not from gpulayer run, so it has no recorded variables or code"
        raise InvalidRequest(message, hint="omit that option; --bundle gives it new code")


def _identity() -> dict[str, object]:
    if sys.platform != "linux":
        raise _not_linux()
    with open("/proc/sys/kernel/random/boot_id") as file:
        return {"uid": os.geteuid(), "boot_id": file.read().strip()}


def _umask() -> int:
    """Read it without setting it, which would affect other threads."""
    with open("/proc/self/status", "rb") as status:
        return next((int(line.split()[1], 8) for line in status if line.startswith(b"Umask:")), 0o022)


def _shown_directory(directory: str) -> str:
    """Return the value of $PWD, which keeps the links that the user has followed."""
    with suppress(OSError, KeyError):
        if os.path.samefile(os.environ["PWD"], directory):
            return os.environ["PWD"]
    return directory
