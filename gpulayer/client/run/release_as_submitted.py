"""Move a held job to a snapshot of today's project, with the files that have changed put back as submitted. Blocks."""

import json
import os
import stat
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from typing import Any

from msgspec.structs import replace

from gpulayer.client.connecting.transport import Transport
from gpulayer.client.methods import calls
from gpulayer.client.requests import JobRequest
from gpulayer.client.run import origin, recorded_variables, run_code, submitted_code
from gpulayer.client.run.earlier_code import code_in, snapshot_in
from gpulayer.client.run.linked_record import with_linked_record
from gpulayer.client.run.run_again import Earlier, earlier_of
from gpulayer.client.run.run_code import Prepared
from gpulayer.files.jobs.code_guard import has_changed_while_jobs_ran, judged_changes
from gpulayer.files.jobs.code_record import MISSING, OUTPUT, Examiner, Record, Unknown, blob_id, changed_files, id_in
from gpulayer.files.jobs.project import NO_OPTIONS, OUTPUTS, is_among_outputs, parents_of
from gpulayer.files.snapshots.git_directory import reset_to
from gpulayer.files.snapshots.git_program import GitFailed, run_git
from gpulayer.files.snapshots.making import remove_snapshot
from gpulayer.files.snapshots.manifest import Manifest, read_manifest, stamp_of, write_manifest
from gpulayer.files.snapshots.plan import is_weights
from gpulayer.model.errors import NotFound, Refused, escaped
from gpulayer.model.jobs.run.code import Code, changed_text, is_source
from gpulayer.model.jobs.run.job_end import NOT_YET_UTC
from gpulayer.model.jobs.run.repeated_variables import repeated
lazy from gpulayer.wire.api.responses.job_actions import HeldJson


def release_as_submitted(transport: Transport, job: str, on_note: Callable[[str], None] = lambda _: None) -> HeldJson:
    """Also release the jobs that run after it, which need its outputs. Raises GpulayerError."""
    response = _release(transport, job, on_note)
    # In the order of their submits, each follows all of its predecessors.
    followers = set(response.get("followers", ()))
    released: list[str] = []
    while remaining := followers.difference(released):
        statuses = (transport.call(calls.find_job(id)) for id in remaining)
        first = min(statuses, key=lambda status: status["submitted_at_utc"])
        on_note(f"{first['name']} needs those outputs, so it is released in the same way")
        followers.update(_release(transport, first["id"], on_note).get("followers", ()))
        released.append(first["id"])
    return {**response, "followers": released}


def _release(transport: Transport, job: str, on_note: Callable[[str], None]) -> HeldJson:
    status = transport.call(calls.find_job(job))
    path = f"{calls.job_path(status['id'])}/release"
    code = status["origin"].get("code") if status["origin"] else None
    # An edit may be so new that the job is not held yet.
    if not code or not (status.get("held_for") or code.get("guard")):
        message = f"{status['name']} is not held because of its code"
        raise Refused(message, hint=f"see gpulayer job status {status['name']}")
    if code["snapshot"] and status.get("held_for") == "predecessor":
        return transport.call(calls.post(path, {}))  # it has its code, and only lacks its predecessor's snapshot

    earlier = earlier_of(transport, status)
    if code["snapshot"]:
        raise _refusal(earlier, "a snapshot has no copy of a script outside the project")
    _require_ended_predecessors(transport, earlier, code["project"])
    origin.require_linux()
    if (recorded := recorded_variables.read(earlier.id)) is None:
        raise _refusal(earlier, f"its variables are not in {recorded_variables.directory()}")
    variables = repeated(recorded.variables, origin.shell_variables(()))
    if missing := sorted(recorded.credentials.keys() - variables.keys()):
        raise _refusal(earlier, f"credentials are not recorded, and this shell lacks {changed_text(missing)}")
    nodes = origin.find_nodes(transport, earlier.spec, variables)
    writing_utc = (span[0], span[1]) if (span := status.get("writing_utc")) else None
    prepared = with_linked_record(
        _in_snapshot(earlier, code["guard"], status["submitted_at_utc"], writing_utc, variables)
    )
    spec = prepared.spec

    def send(given: Mapping[str, object]) -> Any:
        moved = {"origin": given, "command": list(spec.argv), "workdir": spec.workdir, "env": dict(spec.env)}
        return transport.call(calls.post(path, {"snapshot": moved}))

    run = origin.Run(JobRequest(spec=spec, is_named=True), None)
    response: HeldJson = origin.send_job(transport, run, prepared, variables, nodes, send, on_note, True)
    return response


def _require_ended_predecessors(transport: Transport, earlier: Earlier, project: str) -> None:
    """A snapshot would miss what they have yet to write to the project's files. Raises Refused."""
    for id in earlier.spec.dependencies:
        with suppress(NotFound):  # it has been pruned
            status = transport.call(calls.find_job(id))
            code = code_in(status)
            if status["ended_at_utc"] or code is None or code.project != project or snapshot_in(status):
                continue
            message = f"{earlier.spec.name} cannot run as submitted yet: {status['name']} may still write its inputs"
            if status["held_for"]:
                raise Refused(message, hint=f"release that job first; see gpulayer job status {id}")
            raise Refused(message, hint=f"repeat this after gpulayer job wait {id}")


def _in_snapshot(
    earlier: Earlier,
    guard: str | None,
    submitted_at_utc: float,
    writing_utc: tuple[float, float] | None,
    variables: Mapping[str, str],
) -> Prepared:
    assert earlier.code is not None
    # In the project, the job would have resumed from these saves.
    saves = os.path.realpath(os.path.join(earlier.spec.workdir or "", earlier.checkpoint or ""))
    has_saves = earlier.checkpoint is not None and saves.startswith(f"{earlier.code.project}/") and os.path.isdir(saves)
    options = NO_OPTIONS._replace(copied_outputs=(saves,) if has_saves else ())
    prepared = run_code.in_snapshot(earlier.spec, variables, earlier.checkpoint, options, is_release=True)
    code = prepared.record.code
    assert code.snapshot is not None
    snapshot = code.snapshot.directory
    try:
        manifest = read_manifest(snapshot)._replace(foreign_utc=_foreign_utc(submitted_at_utc, writing_utc))
        foreign = _written_by_others(code, snapshot, manifest, variables)
        left: list[str] = []
        if guard is not None:  # otherwise it was to run today's code
            if (listing := submitted_code.read(guard)) is None or code.project != earlier.code.project:
                raise Unknown("its sources are not stored on this machine")
            submitted = Record(earlier.code, json.loads(listing), writing_utc)
            left = _restore(submitted, snapshot, manifest, variables)
            # A recorded file is an input. Only weights that cannot be put back may be another experiment's.
            inputs = {path for path, each in submitted.fingerprints.items() if each != OUTPUT}
            foreign -= inputs - {path for path in left if is_weights(path)}
            code = replace(code, commit=earlier.code.commit, changes=earlier.code.changes)
        _remove(foreign, snapshot, manifest)
        write_manifest(snapshot, manifest)
    except (Unknown, OSError, ValueError) as error:
        remove_snapshot(snapshot)
        raise _refusal(earlier, str(error)) from None
    notes = list(prepared.notes)
    if kept := [path for path in left if path not in foreign]:
        notes.append(f"note: it has today's version of {changed_text(kept)}")
    if foreign:
        notes.append(
            f"note: it starts without {changed_text(sorted(foreign))}, which others have written since its submit"
        )
    if manifest.left_out:
        notes.append(
            f"note: it starts without {changed_text(list(manifest.left_out))}, apart from what it gets by --after"
        )
    return prepared._replace(record=prepared.record._replace(code=code), notes=notes)


def _foreign_utc(submitted_at_utc: float, writing_utc: tuple[float, float] | None) -> tuple[tuple[float, float], ...]:
    """Return the times since the submit in which neither the job nor one that it runs after has run."""
    from_utc, until_utc = writing_utc or (0.0, 0.0)
    return (submitted_at_utc, from_utc), (max(submitted_at_utc, until_utc), NOT_YET_UTC)


def _written_by_others(code: Code, snapshot: str, manifest: Manifest, variables: Mapping[str, str]) -> set[str]:
    """Return the copies that may be another experiment's, from which a program may resume. Raises Unknown, OSError."""
    tracked = Examiner(code.project, variables).tracked() if code.basis == "git" else {}
    found = set()
    for path in manifest.files.keys() - tracked.keys():
        is_by_a_person = is_source(path) or os.path.basename(path).startswith(".") or path.endswith(".env")
        if is_by_a_person and not is_among_outputs(path, OUTPUTS):
            continue
        if manifest.is_foreign(os.path.getmtime(f"{snapshot}/{path}")):
            found.add(path)
    return found


def _remove(paths: Collection[str], snapshot: str, manifest: Manifest) -> None:
    """Updates `manifest`."""
    for path in paths:
        os.unlink(f"{snapshot}/{path}")
        del manifest.files[path]
    # A program would take an empty out/checkpoint-900/ for a save, but it may expect out/ to exist.
    for directory in sorted({parent for path in paths for parent in parents_of(path)[1:]}, reverse=True):
        with suppress(OSError):  # it has a file that stays
            os.rmdir(f"{snapshot}/{directory}")
            manifest.directories.remove(directory)


def _restore(submitted: Record, snapshot: str, manifest: Manifest, variables: Mapping[str, str]) -> list[str]:
    """Return the changed files that keep today's version. Updates `manifest`. Raises Unknown and OSError."""
    changed = changed_files(submitted, variables)
    holding = judged_changes(submitted, changed, variables).holding
    if lost := [path for path in holding if not _put_back(submitted, path, snapshot, manifest)]:
        raise Unknown(f"a snapshot cannot have the submitted version of {changed_text(lost)}")
    left = []
    for path in sorted(set(changed).difference(holding)):
        # The job needs what an earlier one has written.
        if has_changed_while_jobs_ran(submitted, path) or not _put_back(submitted, path, snapshot, manifest):
            left.append(path)
    if submitted.code.commit is not None:
        reset_to(snapshot, submitted.code.commit)
    return left


def _put_back(submitted: Record, path: str, snapshot: str, manifest: Manifest) -> bool:
    """Return whether that was possible. Updates `manifest`."""
    if os.path.isabs(path) or not manifest.links.keys().isdisjoint((*parents_of(path), path)):
        return False  # it would change the user's own file
    target = f"{snapshot}/{path}"
    was_missing = id_in(submitted.fingerprints.get(path, "")) == MISSING
    content = None if was_missing else _content_of(submitted, path)
    if os.path.isdir(target) or (content is None and not was_missing):
        return False
    mode = 0o700  # a script that has gone may be the command
    with suppress(FileNotFoundError):
        mode = stat.S_IMODE(os.stat(target).st_mode)
        os.unlink(target)
    manifest.files.pop(path, None)
    if content is not None:
        manifest.directories.extend([each for each in parents_of(path) if each not in manifest.directories])
        os.makedirs(os.path.dirname(target), exist_ok=True)
        with open(os.open(target, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
            file.write(content)
        manifest.files[path] = stamp_of(os.stat(target))
    return True


def _content_of(submitted: Record, path: str) -> bytes | None:
    code = submitted.code
    if path in submitted.fingerprints:
        id = id_in(submitted.fingerprints[path])
        content = submitted_code.read(id)
        return content if content is not None and blob_id(content, code.commit) == id else None
    try:
        return run_git(code.project, "cat-file", "--filters", f"{code.commit}:{path}")
    except GitFailed:
        return None


def _refusal(earlier: Earlier, why: str) -> Refused:
    name = earlier.spec.name
    hint = f"undo the edit, or run today's code with gpulayer job release {name}"
    return Refused(escaped(f"{name} cannot run as submitted: {why}"), hint=hint)
