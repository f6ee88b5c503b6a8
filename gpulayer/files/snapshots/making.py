"""Make a snapshot, repeat an earlier one, and remove one. Each function raises OSError."""

import os
import shutil
import stat
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from gpulayer.files.jobs.project import NO_OPTIONS, Sharing, parents_of
from gpulayer.files.snapshots.git_directory import add_git_directory, remove_repository_links, write_text
from gpulayer.files.snapshots.manifest import (
    MANIFEST_PATH,
    PYTHON_DIRECTORY,
    Manifest,
    edited_files,
    stamp_of,
    write_manifest,
)
from gpulayer.files.snapshots.plan import Plan
from gpulayer.files.snapshots.python_hook import hook_source
from gpulayer.model.jobs.run.code import OWN_DIRECTORY, RUNS_DIRECTORY
from gpulayer.model.jobs.run.snapshot_paths import FROZEN_NAME, run_directory
from gpulayer.system.files import O_NONBLOCK

_PIECE_BYTES = 2**30
_JOBS_PATH = f"{OWN_DIRECTORY}/jobs"


def make_snapshot(
    root: str, name: str, plan: Plan, commit: str | None, options: Sharing = NO_OPTIONS, *, is_divided: bool = False
) -> tuple[str, Manifest]:
    """Return the new directory, and what it has. If it `is_divided`, each task of its job will work in a copy."""
    manifest = Manifest(
        directories=plan.directories,
        files={},
        links=plan.links,
        outputs=list(plan.outputs),
        data=tuple(plan.data),
        # Directories come first, because a status names only a few.
        left_out=tuple(sorted(plan.left_out, key=lambda path: (not path.endswith("/"), path))),
        role="sweep" if is_divided else "job",
        options=options,
        copied_for=plan.copied_for,
    )
    with _new_snapshot(root, name, manifest) as directory:
        for path in plan.copies:
            with suppress(FileNotFoundError):  # it has just been removed
                manifest.files[path] = stamp_of(copy_file(f"{root}/{path}", f"{directory}/{path}"))
        if commit is not None:
            add_git_directory(directory, root, commit, manifest, source=root)
    return directory, manifest


def repeat_snapshot(root: str, name: str, earlier: str, manifest: Manifest, commit: str | None) -> str:
    """Return a new directory with the code of an earlier snapshot, and without its outputs.

    A file that has been changed there is taken from the project, if that still has the original. Changed data is an
    output of the earlier job, so it comes from the project in any case. Each file keeps its first stamp, so that the
    new job reports a difference.
    """
    edited_code_of_project = set(edited_files(earlier, within=root)) - set(manifest.data)
    restorable = set(edited_files(earlier)) - edited_code_of_project
    with _new_snapshot(root, name, manifest) as directory:
        for path in manifest.files:
            with suppress(FileNotFoundError):
                copy_file(f"{root if path in restorable else earlier}/{path}", f"{directory}/{path}")
        if commit is not None:
            add_git_directory(directory, root, commit, manifest, source=earlier)
    return directory


def without_guesses(manifest: Manifest, plan: Plan) -> tuple[Manifest, list[str]]:
    """Replace the guessed links of an old snapshot by what today's `plan` has there. Return the files to copy."""
    guessed = {path for path, target in manifest.links.items() if os.path.isabs(target)}

    def is_replaced(path: str) -> bool:
        return not guessed.isdisjoint((*parents_of(path), path))

    links = {path: target for path, target in manifest.links.items() if path not in guessed}
    links |= {path: target for path, target in plan.links.items() if is_replaced(path)}
    directories = [*manifest.directories, *filter(is_replaced, plan.directories)]
    private = manifest._replace(links=links, directories=directories, is_private=True)
    return private, list(filter(is_replaced, plan.copies))


def is_snapshot(directory: str) -> bool:
    run = run_directory(directory)
    inside = os.path.relpath(directory, run)
    steps = [run, *(f"{run}/{each}" for each in (*parents_of(inside), inside))]
    is_in_place = os.path.dirname(run).endswith(f"/{RUNS_DIRECTORY}") and not any(map(os.path.islink, steps))
    return is_in_place and os.path.isfile(f"{directory}/{MANIFEST_PATH}")


def job_name_of(directory: str) -> str:
    """Return the name of the job that a snapshot was made for. The date, the time and a random part follow it."""
    return os.path.basename(run_directory(directory)).rsplit("-", 3)[0]


def record_job(directory: str, job_id: str) -> None:
    """Record that the snapshot's own user has submitted this job to it. Anybody's job can name a directory."""
    with open(f"{directory}/{_JOBS_PATH}", "a") as file:
        print(job_id, file=file)


def recorded_jobs(directory: str) -> list[str]:
    with suppress(FileNotFoundError), open(f"{directory}/{_JOBS_PATH}", errors="replace") as file:
        return file.read().split()
    return []


def remove_snapshot(directory: str) -> None:
    """Remove a snapshot with its outputs and its tasks' directories. Links are removed, and never followed."""
    assert shutil.rmtree.avoids_symlink_attacks
    shutil.rmtree(run_directory(directory))
    remove_repository_links(directory)


def copy_file(source: str, target: str) -> os.stat_result:
    """Copy the content, the mode and the time to a new file. Where a file system can share blocks, it does."""
    reader = os.open(source, os.O_RDONLY | O_NONBLOCK)
    try:
        found = os.fstat(reader)
        writer = os.open(target, os.O_WRONLY | os.O_CREAT | os.O_EXCL, stat.S_IMODE(found.st_mode) & 0o777)
        try:
            _copy_bytes(reader, writer)
            os.utime(writer, ns=(found.st_atime_ns, found.st_mtime_ns))
            return os.fstat(writer)
        finally:
            os.close(writer)
    finally:
        os.close(reader)


def _copy_bytes(reader: int, writer: int) -> None:
    if copy_range := getattr(os, "copy_file_range", None):  # conda's Python lacks it, even on Linux
        with suppress(OSError):  # so may a file system
            while copy_range(reader, writer, _PIECE_BYTES):
                pass
            return
    with open(reader, "rb", closefd=False) as source, open(writer, "wb", closefd=False) as target:
        shutil.copyfileobj(source, target)


@contextmanager
def _new_snapshot(root: str, name: str, manifest: Manifest) -> Iterator[str]:
    """Make everything but the copies. After an error, nothing remains."""
    runs = f"{root}/{RUNS_DIRECTORY}"
    os.makedirs(runs, exist_ok=True)
    _ignore_everything_in(runs)
    # A job's name is taken again once the job has ended, so it alone would not say whose directory this is.
    run = f"{runs}/{name}-{time.strftime('%Y%m%d-%H%M%S')}-{os.urandom(2).hex()}"
    directory = "/".join([run, *_place_in_run(root, manifest)])
    os.mkdir(run)
    try:
        os.makedirs(directory, exist_ok=True)
        add_structure(root, directory, manifest)
        yield directory
        write_manifest(directory, manifest)
    except BaseException:
        shutil.rmtree(run, ignore_errors=True)
        remove_repository_links(run)
        raise


def _place_in_run(root: str, manifest: Manifest) -> list[str]:
    """Return the directories that lead from the run directory to the snapshot. A link such as ../data needs one."""
    depth = max((path.split("/").count("..") for path in manifest.links), default=0)
    names = root.split("/")[-depth:] if depth else []
    return [*names[:-1], FROZEN_NAME] if manifest.role == "sweep" else names


def add_structure(root: str, directory: str, manifest: Manifest) -> None:
    """Make the directories, the links and gpulayer's own files."""
    for path in manifest.directories:
        # A private directory stays private.
        os.mkdir(f"{directory}/{path}", _mode_of(f"{root}/{path}") | stat.S_IRWXU)
    for path, target in manifest.links.items():
        if path.startswith("../"):
            os.makedirs(os.path.dirname(os.path.normpath(f"{directory}/{path}")), exist_ok=True)
        os.symlink(target, f"{directory}/{path}")
    os.makedirs(f"{directory}/{PYTHON_DIRECTORY}")
    _ignore_everything_in(os.path.dirname(f"{directory}/{PYTHON_DIRECTORY}"))
    write_text(f"{directory}/{PYTHON_DIRECTORY}/sitecustomize.py", hook_source(root, directory))


def _mode_of(directory: str) -> int:
    try:
        return os.stat(directory).st_mode & 0o777
    except OSError:
        return stat.S_IRWXU


def _ignore_everything_in(directory: str) -> None:
    for name in (".gitignore", ".gpulayerignore"):
        if not os.path.exists(f"{directory}/{name}"):
            write_text(f"{directory}/{name}", "*\n")
