"""Record the files of a task that has just ended. Its node keeps the record in the task's sandbox."""

import json
import os
import time
import zlib

import msgspec
from msgspec import Struct

from gpulayer.files.records.linked_data import AT_FIRST_START, SECONDS_MAX, Linked, list_linked, load, shared_links
from gpulayer.files.records.listing import FILES_MAX, Limits, Listing, Stamp, add_files, is_database, list_outputs
from gpulayer.files.records.versions import Version, is_appended, version_of
from gpulayer.model.jobs.run.job_end import FILE_CLOCK_SECONDS

RECORD_NAME = "files.z"
WRITTEN_MAX = 1000
SAMPLES_MAX = 256
_OWN_SECONDS_MAX = 1.0
# A file server's clock may be ahead.
_LATE_SECONDS = 2.0
_RECORD_BYTES_MAX = 16 * 2**20


class TaskFiles(Struct, frozen=True):
    own: Listing
    """Of its working directory."""
    written: dict[str, Version]
    """The files that were written while it ran, by whomever. The keys are real paths."""
    overwritten: list[str] = []
    """The project's linked files that were changed or removed while it ran."""

    def packed(self) -> bytes:
        return zlib.compress(json.dumps(msgspec.to_builtins(self)).encode(), level=1)


def unpacked(content: bytes) -> TaskFiles | None:
    """Return None if the record is missing or damaged."""
    try:
        return msgspec.convert(json.loads(zlib.decompressobj().decompress(content, _RECORD_BYTES_MAX)), TaskFiles)
    except zlib.error, ValueError:
        return None


class LinkedAtStart(Struct, frozen=True):
    project: str
    snapshot: str
    """The one with the lists, which all tasks of the job share."""
    linked: Linked


class EndRequest(Struct, frozen=True):
    workdir: str
    started_at_utc: float
    ended_at_utc: float
    at_start: LinkedAtStart | None


def record_task(request: EndRequest) -> TaskFiles:
    """Raises OSError."""
    since_ns = int((request.started_at_utc - FILE_CLOCK_SECONDS) * 1e9)
    root = os.path.realpath(request.workdir)
    own = list_outputs(root, since_ns, Limits(FILES_MAX, _OWN_SECONDS_MAX))
    written = {os.path.join(root, path): stamp for path, stamp in own.files.items() if stamp[1] >= since_ns}
    overwritten: list[str] = []
    if request.at_start is not None:
        through_links, overwritten = _linked_changes(request.at_start, since_ns)
        written |= through_links
    # The list may be late, if no daemon ran when the task ended. What was written since must not pass for the task's.
    until_ns = int((request.ended_at_utc + _LATE_SECONDS) * 1e9)
    in_time = {path: stamp for path, stamp in written.items() if stamp[1] <= until_ns}
    return TaskFiles(own, _versions(in_time), overwritten)


def _linked_changes(at_start: LinkedAtStart, since_ns: int) -> tuple[dict[str, Stamp], list[str]]:
    """Return the written files by their real paths, and the names of the overwritten ones."""
    project = at_start.project
    before = at_start.linked.listing
    now = list_linked(project, shared_links(at_start.snapshot)).listing
    removed = add_files(now, project, before.files, time.monotonic() + SECONDS_MAX)
    changed = [path for path, stamp in now.files.items() if before.files.get(path, stamp) != stamp]
    new = [path for path, stamp in now.files.items() if path not in before.files and stamp[1] >= since_ns]
    written = {os.path.realpath(f"{project}/{path}"): now.files[path] for path in (*changed, *new)[:WRITTEN_MAX]}
    # What the job's other tasks or attempts have created is not the project's.
    first = load(f"{at_start.snapshot}/{AT_FIRST_START}", Linked) or at_start.linked
    overwritten = [path for path in (*changed, *removed) if path in first.listing.files and not is_database(path)]
    tables = at_start.linked.tables
    return written, sorted(path for path in overwritten if not is_appended(f"{project}/{path}", tables.get(path)))


def _versions(written: dict[str, Stamp]) -> dict[str, Version]:
    """The largest files come first, because weights are among them."""
    deadline = time.monotonic() + _OWN_SECONDS_MAX
    versions = {}
    for count, path in enumerate(sorted(written, key=lambda path: -written[path][0])[:WRITTEN_MAX]):
        is_sampled = count < SAMPLES_MAX and time.monotonic() < deadline
        versions[path] = version_of(path, written[path]) if is_sampled else Version(written[path])
    return versions
