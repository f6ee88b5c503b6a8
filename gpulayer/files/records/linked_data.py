"""List the files that a snapshot shares with its project, and keep those lists in the snapshot.

.gpulayer/linked.json         as they were at the submit, or when the run that this one repeats started
.gpulayer/linked-start.json   as they were when its first task started
"""

import json
import os
import time
from collections.abc import Iterable
from contextlib import suppress

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from gpulayer.files.records.listing import FILES_MAX, Limits, Listing, add_files, list_data
from gpulayer.files.records.versions import Version, version_of
from gpulayer.files.snapshots.manifest import read_manifest
from gpulayer.model.jobs.run.code import OWN_DIRECTORY, changed_text

AT_SUBMIT = f"{OWN_DIRECTORY}/linked.json"
AT_FIRST_START = f"{OWN_DIRECTORY}/linked-start.json"
SECONDS_MAX = 2.0
# Each linked directory has a limit of its own. With more than ten of them, each gets an equal part of this.
_FILES_IN_DIRECTORIES_MAX = 10 * FILES_MAX
TABLE_SUFFIXES = (".csv", ".tsv", ".jsonl", ".txt", ".log", ".md")
_TABLES_MAX = 32
_LINKS_MAX = 10_000
_FILE_BYTES_MAX = 16 * 2**20


class Linked(Struct, frozen=True):
    """Paths are relative to the snapshot, and thus to the project."""

    listing: Listing
    at_ns: int
    is_of_earlier_run: bool = False
    tables: dict[str, Version] = {}
    """The text files of the links, to which jobs may append their results."""


def shared_links(snapshot: str) -> list[str]:
    """Return the links that gpulayer has made to the project's own files. Raises OSError."""
    return sorted(path for path, target in read_manifest(snapshot).links.items() if os.path.isabs(target))


def list_linked(project: str, links: list[str], *, reads_whole_tops: bool = False) -> Linked:
    """A snapshot's links have the names of their targets in the project, which stay even if the job removes a link."""
    at_ns = time.time_ns()
    deadline = time.monotonic() + SECONDS_MAX
    listing = Listing()
    directories = []
    for count, link in enumerate(links):
        if count >= _LINKS_MAX or time.monotonic() > deadline:
            listing.directories[link] = False
        elif os.path.isdir(f"{project}/{link}"):
            directories.append(link)
        else:
            list_data(listing, project, link, Limits(1, SECONDS_MAX))
    deadline = time.monotonic() + SECONDS_MAX * (4 if reads_whole_tops else 1)
    files_max = min(FILES_MAX, _FILES_IN_DIRECTORIES_MAX // max(1, len(directories)))
    for count, link in enumerate(directories):
        seconds = (deadline - time.monotonic()) / (len(directories) - count)
        if seconds > 0:
            list_data(listing, project, link, Limits(files_max, seconds, reads_whole_tops))
        else:
            listing.directories[link] = False
    return Linked(listing, at_ns)


def with_tables(project: str, linked: Linked, paths: Iterable[str]) -> Linked:
    """Sample the text files that have changed last, in order to recognize an append later."""
    files = linked.listing.files
    texts = [path for path in paths if path in files and path.endswith(TABLE_SUFFIXES)]
    latest = sorted(texts, key=lambda path: files[path][1])[-_TABLES_MAX:]
    tables = {path: version_of(os.path.realpath(f"{project}/{path}"), files[path]) for path in latest}
    return replace(linked, tables=tables)


def record_at_submit(project: str, snapshot: str, named: Iterable[str], earlier: str | None) -> list[str]:
    """Record a new snapshot's linked files, and return notes for the user. Raises OSError.

    `named` are the real paths of the command's files, which are recorded wherever they lie. `earlier` is the snapshot
    of the run that this one repeats.
    """
    links = shared_links(snapshot)
    if not links:
        return []
    linked = list_linked(project, links)
    add_files(linked.listing, project, _as_linked(project, linked.listing, named), time.monotonic() + SECONDS_MAX)
    linked = with_tables(project, linked, linked.listing.files)
    notes = []
    if earlier is not None:
        of_earlier = load(f"{earlier}/{AT_FIRST_START}", Linked) or load(f"{earlier}/{AT_SUBMIT}", Linked)
        if of_earlier is not None:
            linked = replace(of_earlier, is_of_earlier_run=True)
        else:
            notes.append("  whether the linked data has changed since the earlier job is unknown: it has no record")
    save(f"{snapshot}/{AT_SUBMIT}", linked)
    return notes


def unknown_notes(listing: Listing) -> list[str]:
    names = changed_text([f"{path}/" for path in listing.partial], shown_max=3)
    return [f"not all linked files are recorded, so changes may stay unknown in: {names}"] if names else []


def _as_linked(project: str, listing: Listing, real_paths: Iterable[str]) -> list[str]:
    real_paths = list(real_paths)
    found = []
    for directory in listing.partial if real_paths else ():
        prefix = f"{os.path.realpath(f'{project}/{directory}')}/"
        found += [f"{directory}/{path.removeprefix(prefix)}" for path in real_paths if path.startswith(prefix)]
    return found


def save(path: str, record: object, *, replaces: bool = True) -> None:
    """Write a record as a whole, also while other tasks write it. Raises OSError."""
    temporary = f"{path}.{os.urandom(4).hex()}"
    try:
        # The names of a private directory stay private.
        with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
            file.write(json.dumps(msgspec.to_builtins(record)))  # unlike msgspec, json keeps names that are not UTF-8
        (os.replace if replaces else os.link)(temporary, path)
    finally:
        with suppress(FileNotFoundError):
            os.unlink(temporary)


def load[T](path: str, kind: type[T]) -> T | None:
    """Return None if the record is missing or damaged."""
    try:
        with open(path, "rb") as file:
            return msgspec.convert(json.loads(file.read(_FILE_BYTES_MAX)), kind)
    except OSError, ValueError, RecursionError:
        return None
