"""Record the code of a job from `gpulayer run`, and move the job to a snapshot if that is wanted. Blocks."""

import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from msgspec.structs import replace

from gpulayer.client.connecting.transport import Transport
from gpulayer.client.run.earlier_code import awaited_snapshots
from gpulayer.client.run.programs import which
from gpulayer.files.jobs.code_record import Examiner, Record, Unknown, is_input, named_files, record
from gpulayer.files.jobs.project import NO_OPTIONS, Project, Sharing, is_among_outputs, project_of, settings_of
from gpulayer.model.errors import InvalidRequest, Refused, StorageFailed, escaped
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.run.code import LEFT_OUT_CHARS_MAX, LEFT_OUT_NAMES_MAX, Code, Snapshot, changed_text
from gpulayer.model.jobs.run.snapshot_paths import PRUNED_PATH, TASK_PREFIX, has_independent_tasks, moved, run_directory
lazy from gpulayer.client.run.environment_tools import with_tool_variables
lazy from gpulayer.client.run.run_sharing import options_of, planned, refuse_redirected_data, resume_notes
lazy from gpulayer.client.run.snapshot_notes import plan_notes
lazy from gpulayer.files.records.linked_data import TABLE_SUFFIXES
lazy from gpulayer.files.snapshots.command import moved_command
lazy from gpulayer.files.snapshots.environments import record_environments
lazy from gpulayer.files.snapshots.frozen_code import differing_code, with_further_files, with_untracked_copies
lazy from gpulayer.files.snapshots.lineage import record_continuation
lazy from gpulayer.files.snapshots.making import make_snapshot, repeat_snapshot, without_guesses
lazy from gpulayer.files.snapshots.manifest import Manifest, edited_files, read_manifest, write_manifest
lazy from gpulayer.files.snapshots.named_files import add_named_files
lazy from gpulayer.files.snapshots.ways_back import environments_of, way_back


class Prepared(NamedTuple):
    """What a job is submitted with."""

    spec: JobSpec
    variables: Mapping[str, str]
    record: Record
    notes: Sequence[str] = ()
    """Lines for the user."""


def wants_snapshot(transport: Transport, spec: JobSpec) -> str | None:
    """Return why a job without a choice of its own gets a snapshot, or None. Raises InvalidRequest."""
    directory = os.path.realpath(spec.workdir or "")
    project = project_of(directory)
    if settings_of(project, directory).snapshot:
        return "pyproject.toml asks for one"
    awaited = next(awaited_snapshots(transport, spec, project.root), None)
    return None if awaited is None else f"it runs after {awaited.name}, whose outputs are in a snapshot"


def with_awaited_options(transport: Transport, spec: JobSpec, own: Sharing) -> Sharing:
    """Add what was declared by options for the job that this one runs after, so that both see the same files."""
    root = project_of(os.path.realpath(spec.workdir or "")).root
    earlier = options_of(next((each.snapshot for each in awaited_snapshots(transport, spec, root)), None))
    links = tuple(dict.fromkeys(earlier.links + own.links))
    return own._replace(links=links, outputs=tuple(dict.fromkeys(earlier.outputs + own.outputs)))


def in_place(spec: JobSpec, variables: Mapping[str, str]) -> Prepared:
    directory = os.path.realpath(spec.workdir or "")
    return _recorded(spec, variables, project_of(directory), directory)


def in_snapshot(
    spec: JobSpec,
    variables: Mapping[str, str],
    checkpoint: str | None,
    options: Sharing = NO_OPTIONS,
    *,
    continues: str | None = None,
    is_release: bool = False,
    may_redirect: bool = True,
) -> Prepared:
    """Make a snapshot of the project around the job's directory. Raises GpulayerError.

    `continues` is the snapshot of the job that it resumes. A release gets no advice on the options of `run`.
    """
    directory = os.path.realpath(spec.workdir or "")
    is_new = continues is None and not is_release
    try:
        project, plan = planned(spec, variables, checkpoint, options, is_new=is_new)
        if not (may_redirect or settings_of(project_of(directory), directory).is_private):
            refuse_redirected_data(spec.argv, project.root, plan)
        original = _recorded(spec, variables, project, directory)
        code = original.record.code
        if code.basis == "unknown" and project.is_git:  # otherwise Git would answer with the project's later commits
            with suppress(Unknown):
                code = replace(code, commit=Examiner(project.root, variables).commit())
        is_divided = has_independent_tasks(spec)
        snapshot, manifest = make_snapshot(project.root, spec.name, plan, code.commit, options, is_divided=is_divided)
        cause = _record_way_back(spec, variables, project.root, snapshot, manifest)
        if continues is not None:
            record_continuation(snapshot, continues)
    except OSError as error:
        raise _failure(error) from None
    code = with_untracked_copies(code, original.record.fingerprints, snapshot, manifest)
    notes = [*original.notes, _place_note(snapshot, manifest)]
    if not is_release:
        notes += plan_notes(plan, has_earlier_jobs=bool(spec.dependencies))
    if is_new:
        notes += resume_notes(spec, project.root, plan)
    if cause is not None:
        notes.append(escaped(f"warning: {cause}, so later edits may reach the job; its status will then say so"))
    return _moved_into(snapshot, manifest, spec, variables, code, notes)


def in_earlier_code(
    spec: JobSpec, variables: Mapping[str, str], code: Code, earlier: str, *, gets_its_outputs: bool
) -> Prepared:
    """Prepare a new command in a copy of the `earlier` snapshot. `spec` is in the project. Raises GpulayerError."""
    root = code.project
    directory = os.path.realpath(spec.workdir or "")
    inside = os.path.relpath(directory, root)
    named = named_files(spec.argv, directory, root)
    try:
        manifest = read_manifest(earlier)
        if directory != root and inside not in manifest.directories:
            message = escaped(f"the earlier job's snapshot has no copy of the directory {inside}")
            raise InvalidRequest(message, hint=escaped(f"run the command in {root}"))
        if gets_its_outputs:  # the project's own out/ckpt.pt must not stand in for one that the job has failed to write
            named = [path for path in named if not is_among_outputs(path, tuple(manifest.outputs))]
        outdated = sorted(set(named).intersection(differing_code(earlier, manifest, root)))
        snapshot = _repeated(spec, variables, code, earlier)
        manifest, added = add_named_files(root, snapshot, read_manifest(snapshot), named)
        edited = edited_files(snapshot)
    except OSError as error:
        raise _failure(error) from None
    notes = [_place_note(snapshot, manifest)]
    if added:
        notes.append(f"  added from the project, because the earlier job lacked them: {changed_text(added)}")
    if outdated:
        notes.append(f"note: it has the earlier job's version of {changed_text(outdated)}, and not the project's")
    if edited:
        notes.append(f"warning: these files have changed in the earlier snapshot: {changed_text(edited)}")
    code = with_further_files(code, [path for path in added if path not in manifest.data], snapshot, manifest)
    return _moved_into(snapshot, manifest, spec, variables, code, notes)


def _moved_into(
    snapshot: str, manifest: Manifest, spec: JobSpec, variables: Mapping[str, str], code: Code, notes: Sequence[str]
) -> Prepared:
    """Move a job from the project to its new snapshot."""
    directory = os.path.realpath(spec.workdir or "")
    argv = _moved(spec.argv, directory, code, snapshot, manifest)
    if redirected := [typed for typed, word in zip(spec.argv, argv, strict=True) if snapshot in word]:
        notes = [*notes, f"  these now lead into the snapshot: {changed_text(redirected)}"]
    env = tuple(_moved_variables(dict(spec.env), code, snapshot, manifest).items())
    spec = replace(spec, argv=argv, env=env, workdir=snapshot + directory.removeprefix(code.project))
    return _frozen(spec, variables, code, snapshot, manifest)._replace(notes=notes)


def _record_way_back(
    spec: JobSpec, variables: Mapping[str, str], root: str, snapshot: str, manifest: Manifest
) -> str | None:
    named = named_files(spec.argv, spec.workdir or "", root)
    cause = way_back(root, manifest, spec.argv, named, environments_of(root, variables))
    if cause is not None:
        write_manifest(snapshot, manifest._replace(way_back=cause))
    return cause


def in_same_code(spec: JobSpec, variables: Mapping[str, str], code: Code, earlier: str, *, continues: bool) -> Prepared:
    """Prepare the rerun of a snapshot. Unless it `continues` the earlier job's work, it gets a new directory."""
    if continues and os.path.exists(f"{run_directory(earlier)}/{PRUNED_PATH}"):
        message = f"job prune --free has deleted the outputs of {spec.name}"
        raise Refused(message, hint="rerun it from the start, without --resume and --failed")
    try:
        snapshot = earlier if continues else _repeated(moved(spec, earlier, code.project), variables, code, earlier)
        manifest = read_manifest(snapshot)
        edited = edited_files(snapshot)
    except OSError as error:
        raise _failure(error) from None
    prepared = _frozen(moved(spec, earlier, snapshot), variables, code, snapshot, manifest)
    notes = [_place_note(snapshot, manifest)]
    if edited:
        notes.append(f"warning: these files have changed in the earlier snapshot: {changed_text(edited)}")
    return prepared._replace(notes=notes)


def _repeated(spec: JobSpec, variables: Mapping[str, str], code: Code, earlier: str) -> str:
    """Return a private snapshot with the code of an `earlier` one. `spec` is in the project."""
    manifest = read_manifest(earlier)._replace(role="sweep" if has_independent_tasks(spec) else "job")
    manifest = manifest._replace(foreign_utc=())  # a rerun may follow later runs of the earlier jobs
    copies: list[str] = []
    if not manifest.is_private:
        manifest, copies = without_guesses(manifest, planned(spec, variables, None, manifest.options)[1])
    snapshot = repeat_snapshot(code.project, spec.name, earlier, manifest, code.commit)
    add_named_files(code.project, snapshot, manifest, copies)
    return snapshot


def _recorded(spec: JobSpec, variables: Mapping[str, str], project: Project, directory: str) -> Prepared:
    program = _program_of(spec, variables)
    try:
        found = record(project, named_files(spec.argv, directory, project.root), program, variables)
    except Unknown as error:
        unknown = Record(Code(basis="unknown", project=project.root, program=program), {})
        return Prepared(spec, variables, unknown, [f"note: the job's code is recorded as unknown: {error}"])
    return Prepared(spec, variables, found)


def _program_of(spec: JobSpec, variables: Mapping[str, str]) -> str | None:
    name = spec.argv[0]
    directory = spec.workdir or ""
    if "/" in name:
        return os.path.normpath(os.path.join(directory, name))
    return which(name, dict(spec.env).get("PATH", variables.get("PATH", os.defpath)), directory)


def _frozen(spec: JobSpec, variables: Mapping[str, str], code: Code, snapshot: str, manifest: Manifest) -> Prepared:
    """`spec` is in the snapshot already. Its manifest covers the copies, and the record covers any other script."""
    variables = _with_environments(spec, variables, code, snapshot, manifest)
    if manifest.is_private:  # a job that continues in an older snapshot must find its files where it wrote them
        variables = _moved_variables(variables, code, snapshot, manifest)
    named = named_files(spec.argv, spec.workdir or "", snapshot)
    scripts = [path for path in named if os.path.isabs(path) and is_input(path.removeprefix(f"{code.project}/"))]
    # A linked results.csv is not code. The record of the linked data covers it.
    tables = {os.path.realpath(f"{snapshot}/{link}") for link in manifest.links if link.endswith(TABLE_SUFFIXES)}
    scripts = [path for path in scripts if path not in tables]
    try:
        fingerprints = Examiner(code.project, variables).fingerprints(scripts, code.commit)
    except Unknown:
        fingerprints = {}
    has_environment = os.path.exists(f"{snapshot}/.venv") or "UV_PROJECT_ENVIRONMENT" in variables
    code = replace(code, program=_program_of(spec, variables))
    left_out = [escaped(path)[:LEFT_OUT_CHARS_MAX] for path in manifest.left_out[:LEFT_OUT_NAMES_MAX]]
    described = Snapshot(
        directory=snapshot,
        has_environment=has_environment,
        is_private=manifest.is_private,
        has_task_directories=manifest.role == "sweep",
        left_out=tuple(left_out),
        left_out_count=len(manifest.left_out),
    )
    code = replace(code, snapshot=described)
    return Prepared(spec, variables, Record(code, fingerprints))


def _with_environments(
    spec: JobSpec, variables: Mapping[str, str], code: Code, snapshot: str, manifest: Manifest
) -> dict[str, str]:
    inside = os.path.relpath(spec.workdir or snapshot, snapshot)
    variables = with_tool_variables(variables, spec.argv, code.project, snapshot, inside, manifest)
    with suppress(OSError):  # the job can run without it, and its linked environments are still checked
        record_environments(snapshot, variables | dict(spec.env), _program_of(spec, variables))
    return variables


def _moved_variables(variables: Mapping[str, str], code: Code, snapshot: str, manifest: Manifest) -> dict[str, str]:
    of_project = {name: value for name, value in variables.items() if code.project in value and name != "HOME"}
    values = _moved(list(of_project.values()), code.project, code, snapshot, manifest)
    return {**variables, **dict(zip(of_project, values, strict=True))}


def _moved(words: Sequence[str], directory: str, code: Code, snapshot: str, manifest: Manifest) -> tuple[str, ...]:
    return moved_command(words, directory, code.project, snapshot, manifest)


def _place_note(snapshot: str, manifest: Manifest) -> str:
    if manifest.role == "sweep":
        return f"each task runs in its own copy: {_shown(os.path.dirname(snapshot))}/{TASK_PREFIX}INDEX"
    return f"it runs in {_shown(snapshot)}"


def _shown(path: str) -> str:
    with suppress(OSError):
        return escaped(path.removeprefix(f"{os.getcwd()}/"))
    return escaped(path)


def _failure(error: OSError) -> StorageFailed:
    where = f" ({error.filename})" if error.filename else ""
    message = escaped(f"cannot make the snapshot: {error.strerror}{where}")
    return StorageFailed(message, hint="check the project's disk and permissions")
