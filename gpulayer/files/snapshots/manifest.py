"""The list of what a snapshot had when it was made."""

import json
import os
import stat
from collections.abc import Mapping
from types import MappingProxyType
from typing import Literal, NamedTuple

from msgspec import ValidationError, convert

from gpulayer.files.jobs.project import NO_OPTIONS, Sharing
from gpulayer.model.jobs.run.code import OWN_DIRECTORY

PYTHON_DIRECTORY = f"{OWN_DIRECTORY}/python"
MANIFEST_PATH = f"{OWN_DIRECTORY}/snapshot.json"
REMOVED_PATH = f"{OWN_DIRECTORY}/removed.json"
# Nothing runs in the snapshot of a private sweep. Each task has a copy of it (task_directories.py).
Role = Literal["job", "sweep", "task"]


class Manifest(NamedTuple):
    """All paths are relative to the snapshot."""

    directories: list[str]
    """Parents come first."""
    files: dict[str, str]
    """The stamp of each copy."""
    links: dict[str, str]
    """The target of each link. A declared one may lie beside the snapshot, as ../datasets does."""
    outputs: list[str]
    """The patterns for the names of directories of outputs."""
    way_back: str | None = None
    """Why the command may use the project's own code nevertheless."""
    data: tuple[str, ...] = ()
    """The copies that are not code, such as weights. A job in the project may write newer ones."""
    left_out: tuple[str, ...] = ()
    """What the project had, and the snapshot lacks. A directory ends with a slash."""
    is_private: bool = True
    """False for an old snapshot, whose links were guessed."""
    role: Role = "job"
    inherited: Mapping[str, str] = MappingProxyType({})
    """In a task's directory: the stamp of each output that it has received from earlier jobs."""
    options: Sharing = NO_OPTIONS
    """What the options of `run` have declared. A job that repeats or follows this one gets them too."""
    copied_for: Mapping[str, str] = MappingProxyType({})
    """The untracked files and directories of outputs, each with the directory in the command that has brought it."""
    foreign_utc: tuple[tuple[float, float], ...] = ()
    """After `job release --as-submitted`: the times since the submit in which only others wrote to the project."""

    def is_foreign(self, written_at_utc: float) -> bool:
        return any(from_utc < written_at_utc < until_utc for from_utc, until_utc in self.foreign_utc)


def stamp_of(found: os.stat_result) -> str:
    return f"{found.st_size}-{found.st_mtime_ns}"


def read_manifest(snapshot: str) -> Manifest:
    """Raises OSError."""
    path = f"{snapshot}/{MANIFEST_PATH}"
    try:
        with open(path, "rb") as file:
            content = json.load(file)
        return Manifest(
            directories=list(content["directories"]),
            files=dict(content["files"]),
            links=dict(content["links"]),
            outputs=list(content["outputs"]),
            way_back=content.get("way_back"),
            data=tuple(content.get("data", ())),
            left_out=tuple(content.get("left_out", ())),
            is_private=bool(content.get("is_private")),
            role=content.get("role", "job"),
            inherited=dict(content.get("inherited", {})),
            options=convert([*content.get("options", (True, (), ()))[1:], content.get("copied_outputs", ())], Sharing),
            copied_for=dict(content.get("copied_for", {})),
            foreign_utc=convert(content.get("foreign_utc", ()), tuple[tuple[float, float], ...]),
        )
    except ValueError, LookupError, TypeError, ValidationError:
        raise OSError(0, "the file is damaged", path) from None


def write_manifest(snapshot: str, manifest: Manifest) -> None:
    path = f"{snapshot}/{MANIFEST_PATH}"
    # The previous release reads this layout.
    options = {
        "options": (manifest.is_private, *manifest.options[:2]),
        "copied_outputs": manifest.options.copied_outputs,
    }
    with open(f"{path}.new", "w") as file:
        file.write(json.dumps(manifest._asdict() | options, default=dict))
    os.replace(f"{path}.new", path)


def edited_files(snapshot: str, within: str | None = None) -> list[str]:
    """Return the files that have been changed or removed, in the snapshot or `within` its project. Raises OSError."""
    files = read_manifest(snapshot).files
    return [path for path, stamp in files.items() if not has_stamp(f"{within or snapshot}/{path}", stamp)]


def removed_files(directory: str) -> list[str]:
    """Return the files that a task's directory has had, and that only the frozen snapshot still has. Raises OSError."""
    try:
        with open(f"{directory}/{REMOVED_PATH}", "rb") as file:
            listed = [str(path) for path in json.load(file)]
    except FileNotFoundError, NotADirectoryError:
        return []
    except ValueError, TypeError:
        raise OSError(0, "the file is damaged", f"{directory}/{REMOVED_PATH}") from None
    return [path for path in listed if not os.path.lexists(f"{directory}/{path}")]


def outdated_data(manifest: Manifest, project: str) -> list[str]:
    """Return the data of which the project and the snapshot do not both have the same version."""
    return sorted(path for path in manifest.data if not has_stamp(f"{project}/{path}", manifest.files.get(path, "")))


def has_stamp(path: str, stamp: str) -> bool:
    try:
        found = os.lstat(path)
    except OSError:
        return False
    return stat.S_ISREG(found.st_mode) and stamp_of(found) == stamp
