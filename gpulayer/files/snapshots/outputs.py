"""Give a snapshot the outputs of the snapshots that its job runs after.

They are copied, because a job may overwrite what it reads: three fine-tunings that resume from out/ckpt.pt all save to
that name. Only what exceeds COPIED_BYTES_MAX is linked.

The tasks of a private sweep have written to separate directories. A path that has different contents in two of them is
left out, because any choice would pass off one task's file as the sweep's. If it has weights, the job fails instead. A
task that follows or continues one task gets the outputs of only that task, when its own directory is made.
"""

import filecmp
import os
import re
import stat
import sys
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import islice
from typing import NamedTuple

from gpulayer.files.jobs.project import OUTPUTS, is_output, parents_of
from gpulayer.files.snapshots.git_directory import hide_links
from gpulayer.files.snapshots.lineage import continued_snapshot, lineage_of
from gpulayer.files.snapshots.making import copy_file, job_name_of
from gpulayer.files.snapshots.manifest import (
    MANIFEST_PATH,
    Manifest,
    outdated_data,
    read_manifest,
    stamp_of,
    write_manifest,
)
from gpulayer.files.snapshots.plan import ENTRIES_MAX, LARGE_BYTES, is_never_taken, is_weights
from gpulayer.files.snapshots.received import is_continued_by, record_received
from gpulayer.files.transfers.environments import is_environment
from gpulayer.model.jobs.run.code import OWN_DIRECTORY, Snapshot, changed_text, is_source
from gpulayer.model.jobs.run.snapshot_paths import PRUNED_PATH, TASK_PREFIX, frozen_directory, run_directory

if sys.platform != "win32":
    import fcntl

COPIED_BYTES_MAX = 16 * 2**30
OUTPUTS_DONE_PATH = f"{OWN_DIRECTORY}/outputs.done"
# A file server has a clock of its own.
_CLOCK_SLACK_SECONDS = 300.0
_NO_OUTPUTS = (".git", OWN_DIRECTORY, "__pycache__")


class Output(NamedTuple):
    size: int
    path: str
    source: str
    replaced_stamp: str = ""
    """Of the copy that the earlier job has overwritten, if there was one."""
    written_at_utc: float = 0.0
    """Only for a file of the project, where others write too."""

    @property
    def giver(self) -> str | None:
        """The snapshot or the task's directory that has it. None for the project."""
        return None if self.written_at_utc else self.source.removesuffix(f"/{self.path}")


class Taken(NamedTuple):
    linked: list[str]
    """They exceed the limit for copies."""
    skipped: list[str]
    """The job's own version of these sources is not the one that the earlier job has overwritten."""
    late: list[str]
    """Something else has written these to the project, after the earlier jobs had ended."""
    collided: list[str]
    """Several tasks of an earlier sweep have written these, so the job gets none of them."""
    sweep: str
    """The name of that sweep."""


NOTHING_TAKEN = Taken([], [], [], [], "")


def take_outputs(
    project: str, wanted: Snapshot, awaited_end_utc: float | None = None, *, has_inputs: bool = False, workdir: str = ""
) -> Taken:
    """`awaited_end_utc` is when the last of the earlier jobs has ended. Raises OSError.

    A job that `has_inputs`, as from --after grid:out, reads the weights of each task there.
    The first task of a sweep does the work, and a retry keeps what its earlier attempt has written.
    """
    snapshot = frozen_directory(wanted.directory) if wanted.has_task_directories else wanted.directory
    with locked(f"{snapshot}/{OWN_DIRECTORY}/outputs.lock"):
        if os.path.exists(f"{snapshot}/{OUTPUTS_DONE_PATH}"):
            return NOTHING_TAKEN
        manifest = read_manifest(snapshot)
        latest = {}
        if (since_utc := wanted.project_outputs_since_utc) is not None:
            found = _outputs_in_project(project, manifest, since_utc, awaited_end_utc or since_utc)
            found = (output for output in found if not manifest.is_foreign(output.written_at_utc))
            latest = {output.path: output for output in islice(found, ENTRIES_MAX + 1)}
            data_bytes = sum(each.size for each in latest.values() if not is_weights(each.path))
            if len(latest) > ENTRIES_MAX or data_bytes > COPIED_BYTES_MAX:
                tops = changed_text(sorted({path.partition("/")[0] for path in latest}))
                raise OSError(f"it has written too much to {tops}; run this job with --link for the data among those")
        collided: set[str] = set()
        sweep = ""
        paired = paired_sweeps(snapshot, wanted.after_each) if wanted.has_task_directories else []
        for directory in wanted.after:
            if os.path.exists(f"{run_directory(directory)}/{PRUNED_PATH}"):
                raise OSError(0, "job prune --free has deleted the earlier job's outputs", directory)
            if directory not in paired and os.path.isdir(marks := f"{directory}/{PRUNED_PATH}"):
                raise OSError(
                    f"job prune --free has deleted the outputs of {changed_text(sorted(os.listdir(marks)))}; "
                    f"submit it with --after {job_name_of(directory)}.N for each task N that is kept"
                )
            outputs, ambiguous = (_by_path(directory), set()) if directory in paired else _outputs_of(directory)
            latest = {path: output for path, output in (latest | outputs).items() if path not in ambiguous}
            collided |= ambiguous
            sweep = job_name_of(directory) if ambiguous else sweep
        if not has_inputs and (weights := sorted(filter(is_weights, collided - latest.keys()))):
            top = os.path.relpath(f"{wanted.directory}/{weights[0]}", workdir or wanted.directory).partition("/")[0]
            raise OSError(
                f"several tasks of {sweep} have written {changed_text(weights, 4)}; with --after {sweep}:{top}, a job "
                f"gets each task's below $GPULAYER_INPUTS, and with --after {sweep}.0 only the files of that task"
            )
        taken = _place_beside_own_code(snapshot, manifest, latest, collided)
        # The project's older data must not pass for those of the sweep.
        for path in collided.intersection(manifest.data, manifest.files):
            del manifest.files[path]
            with suppress(FileNotFoundError):
                os.unlink(f"{snapshot}/{path}")
        write_manifest(snapshot, manifest)
        with open(f"{snapshot}/{OUTPUTS_DONE_PATH}", "wb"):
            pass
    late = [path for path, output in latest.items() if awaited_end_utc and output.written_at_utc > awaited_end_utc]
    return taken._replace(late=sorted(late), collided=sorted(collided - latest.keys()), sweep=sweep)


def paired_sweeps(frozen: str, after_each: Sequence[str]) -> list[str]:
    """Return the private sweeps in which each task of this sweep has a predecessor. Later ones take precedence."""
    earlier = continued_snapshot(frozen)
    continued = [earlier] if earlier is not None and read_manifest(earlier).role == "sweep" else []
    return [*after_each, *continued]


def take_predecessors_outputs(directory: str, manifest: Manifest, sweeps: Sequence[str]) -> Taken:
    """Give a task's new directory what the tasks with its index have written. Changes `manifest`. Raises OSError."""
    name = os.path.basename(directory)
    latest: dict[str, Output] = {}
    for sweep in sweeps:
        if os.path.exists(f"{sweep}/{PRUNED_PATH}/{name}"):
            raise OSError(0, "job prune --free has deleted the earlier task's outputs", os.path.dirname(sweep))
        candidates = (f"{os.path.dirname(each)}/{name}" for each in lineage_of(sweep))
        # A task that never started has no directory.
        if predecessor := next(filter(_has_manifest, candidates), None):
            latest |= _by_path(predecessor)
    return _place_beside_own_code(directory, manifest, latest)


def _place_beside_own_code(
    snapshot: str, manifest: Manifest, latest: dict[str, Output], collided: Collection[str] = ()
) -> Taken:
    # A rerun may still need the copies from which the job that it continues has resumed.
    continued = {each for each in {one.giver for one in latest.values()} if each and is_continued_by(snapshot, each)}
    # A job without a snapshot has no giver. The project's own directory is its result, whatever the times of the files.
    written = [path for path, output in latest.items() if output.giver and output.giver not in continued]
    _remove_projects_outputs(snapshot, manifest, [*written, *collided])
    own_sources = filter(is_source, latest.keys() & manifest.files.keys())
    own_code = {path for path in own_sources if manifest.files[path] != latest[path].replaced_stamp}
    outputs = sorted(latest[path] for path in latest.keys() - own_code)
    linked = _place(snapshot, manifest, outputs)
    if outputs:
        record_received(snapshot, {output.path: output.giver for output in outputs})
    return NOTHING_TAKEN._replace(linked=linked, skipped=sorted(own_code))


def _remove_projects_outputs(snapshot: str, manifest: Manifest, written: Sequence[str]) -> None:
    """In a directory that the command names, an earlier job's checkpoint-100/ replaces the project's checkpoint-900/.

    The project's other files stay, unless the program would then find the weights of both.
    """
    kinds = {_without_numbers(each) for path in written for each in (*parents_of(path), path)}
    directories = {parent for path in written for parent in parents_of(path)}
    copies = {path: named for path, named in manifest.copied_for.items() if named in directories}
    outdated = {path for path in copies if _without_numbers(path) in kinds}
    # The job's out/model.safetensors also replaces out/checkpoint-900/model.safetensors, with the rest of that save.
    names = {_without_numbers(os.path.basename(path)) for path in filter(is_weights, written)}
    saves = {os.path.dirname(path) for path in copies if _without_numbers(os.path.basename(path)) in names}
    saves -= set(copies.values())
    outdated |= {path for path in copies if not saves.isdisjoint((*parents_of(path), path))}
    with_weights = {parent for path in filter(is_weights, written) for parent in parents_of(path)}
    for path in sorted(copies.keys() & manifest.files.keys() - outdated):
        if is_weights(path) and (named := copies[path]) in with_weights:
            raise OSError(
                f"the command names {named}/, which has that job's weights, and also the project's {path}; "
                f"name only the file that you mean, or run it with --copy-output {named} for both"
            )
    for path in outdated.intersection(manifest.files):
        del manifest.files[path]
        with suppress(FileNotFoundError):
            os.unlink(f"{snapshot}/{path}")
    for path in sorted(outdated.intersection(manifest.directories), reverse=True):
        with suppress(OSError):  # it has a file that stays
            os.rmdir(f"{snapshot}/{path}")
            manifest.directories.remove(path)


def _without_numbers(path: str) -> str:
    return re.sub(r"\d+", "0", path)


@contextmanager
def locked(path: str) -> Iterator[None]:
    with open(path, "wb") as lock:
        if sys.platform != "win32":
            fcntl.flock(lock.fileno(), fcntl.LOCK_EX)
        yield


def _outputs_of(snapshot: str) -> tuple[dict[str, Output], set[str]]:
    """Return the outputs by their paths, and the paths in which the tasks of a private sweep disagree."""
    snapshot = next(filter(_has_own_outputs, lineage_of(snapshot)), snapshot)
    role = read_manifest(snapshot).role
    if role == "job":
        return _by_path(snapshot), set()
    of_tasks: dict[str, Output] = {}
    collided = set()
    for directory in [snapshot] if role == "task" else _task_directories(snapshot):
        for output in written_in(directory):
            first = of_tasks.setdefault(output.path, output)
            if output.path not in collided and not _has_same_content(first, output):
                collided.add(output.path)
    # The frozen snapshot has what the sweep itself has received.
    return _by_path(frozen_directory(snapshot)) | of_tasks, collided


def _has_own_outputs(snapshot: str) -> bool:
    """A rerun that was cancelled in the queue has never received the outputs of the job that it continues."""
    is_continuing_job = continued_snapshot(snapshot) is not None and read_manifest(snapshot).role == "job"
    return not is_continuing_job or os.path.exists(f"{snapshot}/{OUTPUTS_DONE_PATH}")


def _by_path(snapshot: str) -> dict[str, Output]:
    return {output.path: output for output in written_in(snapshot)}


def _task_directories(frozen: str) -> list[str]:
    """A rerun of the failed tasks with newer code has only those. The others are in the sweep that it continues."""
    newest: dict[str, str] = {}
    for sweep in lineage_of(frozen):
        if read_manifest(sweep).role != "sweep":
            break
        with os.scandir(os.path.dirname(sweep)) as listing:
            found = {each.name: each.path for each in listing if each.name.startswith(TASK_PREFIX)}
        newest = {name: path for name, path in found.items() if _has_manifest(path)} | newest
    return sorted(newest.values())


def _has_manifest(directory: str) -> bool:
    return os.path.exists(f"{directory}/{MANIFEST_PATH}")


def _has_same_content(first: Output, second: Output) -> bool:
    """Every task may save the same tokenizer, for example. Large files are not read, because they are weights."""
    if first is second:
        return True
    if os.path.islink(first.source) or os.path.islink(second.source):
        return _target_if_link(first) == _target_if_link(second)
    return first.size < LARGE_BYTES and filecmp.cmp(first.source, second.source, shallow=False)


def _target_if_link(output: Output) -> str | None:
    return _link_target(output.source, output.path) if os.path.islink(output.source) else None


def written_in(snapshot: str) -> Iterator[Output]:
    """Yield the files and links that are not as they were when the directory was made."""
    manifest = read_manifest(snapshot)
    unvisited = [""]
    while unvisited:
        prefix = unvisited.pop()
        with os.scandir(f"{snapshot}/{prefix}") as listing:
            entries = [entry for entry in listing if entry.name not in _NO_OUTPUTS]
        for entry in entries:
            path = prefix + entry.name
            found = entry.stat(follow_symlinks=False)
            is_new_file = stat.S_ISREG(found.st_mode) and stamp_of(found) != manifest.files.get(path)
            is_new_link = stat.S_ISLNK(found.st_mode) and os.readlink(entry.path) != manifest.links.get(path)
            if stat.S_ISDIR(found.st_mode):
                unvisited.append(f"{path}/")
            elif (is_new_file or is_new_link) and stamp_of(found) != manifest.inherited.get(path):
                yield Output(found.st_size, path, entry.path, manifest.files.get(path, ""))


def _outputs_in_project(project: str, manifest: Manifest, since_utc: float, until_utc: float) -> Iterator[Output]:
    """Yield newer data, recent outputs, and files that are new. Any other change may be the user's edit."""
    for path in outdated_data(manifest, project):
        if path in manifest.copied_for and path not in manifest.files:
            continue  # the job that this one repeats has dropped it
        with suppress(FileNotFoundError):  # the check of the code names a removed one
            found = os.lstat(f"{project}/{path}")
            yield Output(found.st_size, path, f"{project}/{path}", written_at_utc=found.st_mtime)
    patterns = (*manifest.outputs, *OUTPUTS)
    unvisited = [("", False)]
    while unvisited:
        prefix, is_below_output = unvisited.pop()
        with os.scandir(f"{project}/{prefix}") as listing:
            entries = [entry for entry in listing if not is_never_taken(entry.name)]
        for entry in entries:
            path = prefix + entry.name
            if path in manifest.links or not os.access(entry.path, os.R_OK | (os.X_OK if entry.is_dir() else 0)):
                continue
            if entry.is_dir(follow_symlinks=False):
                if not is_environment(entry.path):
                    unvisited.append((f"{path}/", is_below_output or is_output(path, patterns)))
            elif entry.is_file() or entry.is_symlink():
                found = entry.stat(follow_symlinks=False)
                is_in_time = is_weights(path) or found.st_mtime <= until_utc
                is_new = path not in manifest.files and not is_source(path) and is_in_time
                is_recent = found.st_mtime >= since_utc - _CLOCK_SLACK_SECONDS
                if is_recent and (is_new or is_below_output) and stamp_of(found) != manifest.files.get(path):
                    yield Output(found.st_size, path, entry.path, written_at_utc=found.st_mtime)


def _place(snapshot: str, manifest: Manifest, outputs: Sequence[Output]) -> list[str]:
    """Place them, smallest first. What they replace leaves the manifest, because it is an output from now on."""
    linked = []
    copied_bytes = 0
    for size, path, source, _, written_at_utc in outputs:
        _make_parents(snapshot, manifest, path)
        target = f"{snapshot}/{path}"
        if _is_real_directory(target):
            os.rmdir(target)  # such as an empty out/, which the earlier job has replaced by a link
        elif os.path.lexists(target):
            os.unlink(target)
        manifest.files.pop(path, None)
        copied_bytes += size
        # Through a link, the job could change the project's file.
        must_be_copied = written_at_utc != 0.0
        if os.path.islink(source):
            os.symlink(_link_target(source, path), target)
        elif copied_bytes <= COPIED_BYTES_MAX or must_be_copied:
            copy_file(source, target)
        else:
            os.symlink(source, target)
            linked.append(path)
    hide_links(snapshot, linked)
    return linked


def _link_target(source: str, path: str) -> str:
    """An absolute link to another output, such as last.ckpt, must lead to the copy of that."""
    target = os.readlink(source)
    is_to_own_file = target.startswith(source.removesuffix(path))
    return os.path.relpath(target, os.path.dirname(source)) if is_to_own_file else target


def _make_parents(snapshot: str, manifest: Manifest, path: str) -> None:
    """Replace a link among the parents by a directory, so that nothing is written to the project."""
    for parent in parents_of(path):
        if _is_real_directory(f"{snapshot}/{parent}"):
            continue
        with suppress(FileNotFoundError):
            os.unlink(f"{snapshot}/{parent}")
        manifest.files.pop(parent, None)
        os.mkdir(f"{snapshot}/{parent}")


def _is_real_directory(path: str) -> bool:
    return os.path.isdir(path) and not os.path.islink(path)
