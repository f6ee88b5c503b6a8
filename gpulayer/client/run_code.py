"""Record the code of a job from `gpulayer run`, and move the job to a snapshot if that is wanted. Blocks."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from gpulayer.client import calls
from gpulayer.client.programs import which
from gpulayer.client.transport import Transport
from gpulayer.files.jobs.code_record import Examiner, Record, Unknown, is_input, named_files, record
from gpulayer.files.jobs.project import Project, project_of, settings_of
from gpulayer.model.errors import InvalidRequest, NotFound, StorageFailed, escaped
from gpulayer.model.jobs.code import Code, Snapshot, changed_text
from gpulayer.model.jobs.job import JobSpec

if TYPE_CHECKING:
    from gpulayer.files.snapshots.manifest import Manifest
    from gpulayer.files.snapshots.plan import Plan


class Prepared(NamedTuple):
    """What a job is submitted with."""

    spec: JobSpec
    variables: Mapping[str, str]
    record: Record | None = None
    notes: Sequence[str] = ()
    """Lines for the user."""


def wants_snapshot(transport: Transport, spec: JobSpec) -> str | None:
    """Return why a job without a choice of its own gets a snapshot, or None. Raises InvalidRequest."""
    directory = os.path.realpath(spec.workdir or "")
    project = project_of(directory)
    if settings_of(project, directory).snapshot:
        return "pyproject.toml asks for one"
    name = awaited_snapshot(transport, spec, project.root)
    return None if name is None else f"it runs after {name}, whose outputs are in a snapshot"


def missed_outputs_notes(transport: Transport, prepared: Prepared) -> list[str]:
    """Warn if a job may read old files of the project, while the outputs that it waits for are in a snapshot."""
    code = None if prepared.record is None else prepared.record.code
    if code is None or not prepared.spec.dependencies:
        return []
    if code.snapshot is not None:
        arguments = " ".join(prepared.spec.argv[1:]).replace(code.snapshot.directory, "")
        if f"{code.project}/" not in arguments:
            return []
    if (name := awaited_snapshot(transport, prepared.spec, code.project)) is None:
        return []
    how = "this job works in the project" if code.snapshot is None else "an absolute path leads to the project"
    return [f"warning: the outputs of {name} are in its snapshot, but {how}"]


def awaited_snapshot(transport: Transport, spec: JobSpec, root: str) -> str | None:
    """Return a job that this one runs after, and that has a snapshot of the same project."""
    for name in spec.dependencies:
        with suppress(NotFound, InvalidRequest):  # the submit reports that
            origin = transport.call(calls.find_job(name.partition(":")[0], None)).get("origin")
            code = origin.get("code") if origin else None
            if code and code["snapshot"] and code["project"] == root:
                return name
    return None


def in_place(spec: JobSpec, variables: Mapping[str, str]) -> Prepared:
    directory = os.path.realpath(spec.workdir or "")
    return _recorded(spec, variables, project_of(directory), directory)


def in_snapshot(
    spec: JobSpec, variables: Mapping[str, str], checkpoint: str | None, *, is_for_agent: bool = False
) -> Prepared:
    """Make a snapshot of the project around the job's directory. Raises GpulayerError."""
    from gpulayer.files.snapshots.making import make_snapshot
    from gpulayer.files.snapshots.plan import copy_likely_outputs

    directory = os.path.realpath(spec.workdir or "")
    try:
        project, plan = _planned(spec, directory, checkpoint)
        copy_likely_outputs(project.root, plan, is_for_agent=is_for_agent)
        original = _recorded(spec, variables, project, directory)
        assert original.record is not None
        code = original.record.code
        if code.basis == "unknown" and project.is_git:  # otherwise Git would answer with the project's later commits
            with suppress(Unknown):
                code = replace(code, commit=Examiner(project.root, variables).commit())
        snapshot, manifest = make_snapshot(project.root, spec.name, plan, code.commit)
        cause = _record_way_back(spec, variables, project.root, snapshot, manifest)
    except OSError as error:
        raise _failure(error) from None
    argv = _moved(spec.argv, directory, code, snapshot, manifest)
    notes = [*original.notes, *_snapshot_notes(snapshot, plan)]
    if cause is not None:
        notes.append(escaped(f"warning: {cause}, so later edits may reach the job; its status will then say so"))
    if redirected := [typed for typed, word in zip(spec.argv, argv, strict=True) if snapshot in word]:
        notes.append(f"  these now lead into the snapshot: {changed_text(redirected)}")
    spec = replace(spec, argv=argv, workdir=snapshot + directory.removeprefix(project.root))
    return _frozen(spec, variables, code, snapshot, manifest)._replace(notes=notes)


def _record_way_back(
    spec: JobSpec, variables: Mapping[str, str], root: str, snapshot: str, manifest: Manifest
) -> str | None:
    from gpulayer.files.snapshots.manifest import write_manifest
    from gpulayer.files.snapshots.ways_back import environments_of, way_back

    named = named_files(spec.argv, spec.workdir or "", root)
    cause = way_back(root, manifest, spec.argv, named, environments_of(root, variables))
    if cause is not None:
        write_manifest(snapshot, manifest._replace(way_back=cause))
    return cause


def in_same_code(spec: JobSpec, variables: Mapping[str, str], code: Code, earlier: str, *, continues: bool) -> Prepared:
    """Prepare the rerun of a snapshot. Unless it `continues` the earlier job's work, it gets a new directory."""
    from gpulayer.files.snapshots.making import repeat_snapshot
    from gpulayer.files.snapshots.manifest import edited_files, read_manifest
    from gpulayer.model.jobs.snapshot_paths import moved

    try:
        snapshot = earlier if continues else repeat_snapshot(code.project, spec.name, earlier, code.commit)
        manifest = read_manifest(snapshot)
        edited = edited_files(snapshot)
    except OSError as error:
        raise _failure(error) from None
    prepared = _frozen(moved(spec, earlier, snapshot), variables, code, snapshot, manifest)
    notes = [f"it runs in {_shown(snapshot)}"]
    if edited:
        notes.append(f"warning: these files have changed in the earlier snapshot: {changed_text(edited)}")
    return prepared._replace(notes=notes)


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


def _planned(spec: JobSpec, directory: str, checkpoint: str | None) -> tuple[Project, Plan]:
    from gpulayer.files.snapshots.plan import plan_of

    project = project_of(directory)
    outputs = settings_of(project, directory).outputs

    def plan_in(root: str) -> Plan:
        saves = None if checkpoint is None else os.path.relpath(os.path.join(directory, checkpoint), root)
        return plan_of(root, outputs, named_files(spec.argv, directory, root), saves)

    plan = plan_in(project.root)
    inside = os.path.relpath(directory, project.root)
    if directory == project.root or inside in set(plan.directories) - {each.rstrip("/") for each in plan.left_out}:
        return project, plan
    # The repository ignores this directory, as a home directory in Git ignores most. A link to it would freeze nothing.
    return Project(directory, is_git=False), plan_in(directory)


def _frozen(spec: JobSpec, variables: Mapping[str, str], code: Code, snapshot: str, manifest: Manifest) -> Prepared:
    """`spec` is in the snapshot already. Its manifest covers the copies, and the record covers any other script."""
    of_project = {name: value for name, value in variables.items() if code.project in value and name != "HOME"}
    values = _moved(list(of_project.values()), code.project, code, snapshot, manifest)
    variables = {**variables, **dict(zip(of_project, values, strict=True))}
    named = named_files(spec.argv, spec.workdir or "", snapshot)
    scripts = [path for path in named if os.path.isabs(path) and is_input(path.removeprefix(f"{code.project}/"))]
    try:
        fingerprints = Examiner(code.project, variables).fingerprints(scripts, code.commit)
    except Unknown:
        fingerprints = {}
    has_environment = os.path.exists(f"{snapshot}/.venv") or "UV_PROJECT_ENVIRONMENT" in variables
    code = replace(code, program=_program_of(spec, variables))
    code = replace(code, snapshot=Snapshot(directory=snapshot, has_environment=has_environment))
    return Prepared(spec, variables, Record(code, fingerprints))


def _moved(words: Sequence[str], directory: str, code: Code, snapshot: str, manifest: Manifest) -> tuple[str, ...]:
    from gpulayer.files.snapshots.command import moved_command

    return moved_command(words, directory, code.project, snapshot, manifest)


def _snapshot_notes(snapshot: str, plan: Plan) -> list[str]:
    from gpulayer.files.snapshots.plan import shared_weights

    notes = [f"it runs in {_shown(snapshot)}"]
    if plan.shared:
        notes.append(f"  shared with the project, also for writing: {changed_text(sorted(plan.shared))}")
    if plan.data:
        notes.append(f"  copied as they are now: {changed_text(sorted(plan.data))}")
    if plan.left_out:
        notes.append(f"  left out as earlier outputs: {changed_text(sorted(plan.left_out))}")
    if weights := shared_weights(plan):
        notes.append(
            f"warning: a job that saves to {changed_text(weights)} overwrites the project's and other jobs' files"
        )
        notes.append("  save below out/, or list your directory under `outputs` in [tool.gpulayer] of pyproject.toml")
    return notes


def _shown(path: str) -> str:
    with suppress(OSError):
        return escaped(path.removeprefix(f"{os.getcwd()}/"))
    return escaped(path)


def _failure(error: OSError) -> StorageFailed:
    where = f" ({error.filename})" if error.filename else ""
    message = escaped(f"cannot make the snapshot: {error.strerror}{where}")
    return StorageFailed(message, hint="check the project's disk and permissions")
