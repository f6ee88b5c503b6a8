"""Find out whether a job's data has changed, when its command is about to start.

| the job                       | its data is compared with                        |
| has a snapshot with links     | the list from the submit                         |
| repeats a run in a snapshot   | the list from that run's start                   |
| runs after other jobs         | the files that were written while those jobs ran |
"""

import os
import posixpath
import time
from contextlib import suppress

from msgspec import Struct

from gpulayer.files.records.linked_data import (
    AT_FIRST_START,
    AT_SUBMIT,
    SECONDS_MAX,
    Linked,
    list_linked,
    load,
    save,
    shared_links,
    unknown_notes,
    with_tables,
)
from gpulayer.files.records.listing import Listing, Stamp, add_files, is_database, kind_of, stamp_from
from gpulayer.files.records.versions import Version, is_appended
from gpulayer.model.jobs.run.code import changed_text, is_source
from gpulayer.model.jobs.warnings import naming

# A job that starts at once must not be delayed by a long search, and its data has hardly had the time to change.
_THOROUGH_AFTER_SECONDS = 1.0


class Awaited(Struct, frozen=True):
    """The jobs that this one runs after."""

    end_utc: float | None
    """When the last has ended. None while one is still running, as with --after-each."""
    written: dict[str, list[Stamp]]
    """By the real path, what the tasks have left."""
    is_recorded: bool
    """This node has a record of each job."""
    tables: dict[str, Version] = {}
    """Those of the written files to which other jobs may append."""


class StartRequest(Struct, frozen=True):
    project: str
    snapshot: str | None
    """The one with the lists, which all tasks of the job share."""
    awaited: Awaited | None


class StartVerdict(Struct, frozen=True):
    warnings: list[str] = []
    notes: list[str] = []
    """Lines for the log only."""
    linked: Linked | None = None


def check_data(request: StartRequest) -> StartVerdict:
    """Raises OSError."""
    project = request.project
    if request.snapshot is None:
        return StartVerdict(_late_warnings(_overwritten_outputs(request.awaited, {"": project})))
    links = shared_links(request.snapshot)
    if not links:
        return StartVerdict()
    recorded = load(f"{request.snapshot}/{AT_SUBMIT}", Linked)
    first = load(f"{request.snapshot}/{AT_FIRST_START}", Linked)
    linked = list_linked(project, links, reads_whole_tops=first is None and _has_waited(request.snapshot))
    now = linked.listing
    known = [path for each in (recorded, first) if each is not None for path in each.listing.files]
    missing = set(add_files(now, project, known, time.monotonic() + SECONDS_MAX))
    linked = with_tables(project, linked, recorded.tables if recorded else ())
    if first is None:
        with suppress(OSError):  # on a full disk, each task takes itself for the first
            save(f"{request.snapshot}/{AT_FIRST_START}", linked, replaces=False)

    late = [path for path in _late_files(request, links, now) if not _has_more_results(request, path, links, linked)]
    verdict = StartVerdict(_late_warnings(late), unknown_notes(now), linked)
    if recorded is None:
        verdict.notes.append("whether the linked data has changed since the submit is unknown: it has no record")
        return verdict
    before = recorded.listing
    changed = {path for path, stamp in before.files.items() if path in missing or now.files.get(path, stamp) != stamp}
    # A file that is a link of its own collects results. In a linked directory, more lines are probably more data.
    changed -= {path for path in links if is_appended(f"{project}/{path}", recorded.tables.get(path))}
    since = "the run that it repeats" if recorded.is_of_earlier_run else "the submit"
    # Later tasks would find what the earlier ones have added.
    if first is None:
        more_data, others = _new_files(recorded, now, request.awaited)
        changed |= more_data
        if others:
            verdict.notes.append(f"files have been added to its linked data since {since}: {changed_text(others)}")
    if named := sorted(path for path in changed.difference(late) if not is_database(path)):
        verdict.warnings.append(naming(f"linked data has changed since {since}", named))
    return verdict


def _has_more_results(request: StartRequest, path: str, links: list[str], linked: Linked) -> bool:
    """Return whether a declared file has only been appended to, since an awaited job has ended."""
    if request.awaited is None or path not in links or path not in linked.tables:
        return False
    real_path = os.path.realpath(f"{request.project}/{path}")
    return is_appended(real_path, request.awaited.tables.get(real_path))


def _has_waited(snapshot: str) -> bool:
    try:
        return time.time() - os.stat(f"{snapshot}/{AT_SUBMIT}").st_mtime > _THOROUGH_AFTER_SECONDS
    except OSError:
        return False


def _new_files(recorded: Linked, now: Listing, awaited: Awaited | None) -> tuple[set[str], list[str]]:
    """Return the unrecorded files that probably change the data, such as one more shard, and the other added ones.

    The others are mostly caches and the outputs of other jobs, which must not cost every later job a warning.
    """
    before = recorded.listing
    kinds = {(posixpath.dirname(path), kind_of(path)) for path in before.files}
    more_data = set()
    others = []
    for path in sorted(now.files.keys() - before.files.keys()):
        written_ns = now.files[path][1]
        if not before.lacks(path):  # it lay beyond the limits, so only its time can tell
            if written_ns > recorded.at_ns:
                more_data.add(path)
        elif (posixpath.dirname(path), kind_of(path)) in kinds and not _may_be_awaited(written_ns, awaited):
            more_data.add(path)
        else:
            others.append(path)
    return more_data, others


def _may_be_awaited(written_ns: int, awaited: Awaited | None) -> bool:
    return awaited is not None and (awaited.end_utc is None or written_ns <= awaited.end_utc * 1e9)


def _late_files(request: StartRequest, links: list[str], now: Listing) -> list[str]:
    """Return the linked files that are no longer as the awaited jobs have left them."""
    awaited = request.awaited
    if awaited is None:
        return []
    if awaited.is_recorded:
        roots = {link: f"{request.project}/{link}" for link in links}
        return _overwritten_outputs(awaited, roots)
    late = (path for path, stamp in now.files.items() if not _may_be_awaited(stamp[1], awaited))
    return sorted(path for path in late if not is_database(path))


def _overwritten_outputs(awaited: Awaited | None, roots: dict[str, str]) -> list[str]:
    """`roots` has the directories that the job sees, by the names under which it does."""
    if awaited is None or awaited.end_utc is None:
        return []
    names = {os.path.realpath(root): name for name, root in roots.items()}
    deadline = time.monotonic() + SECONDS_MAX
    found = []
    for path, stamps in awaited.written.items():
        name = _name_within(path, names)
        # An edit of the code has a warning of its own.
        if name is None or is_source(path) or is_database(path) or path.endswith(".log"):
            continue
        if time.monotonic() > deadline:
            break
        with suppress(OSError):  # a job that misses a file fails by itself
            status = os.lstat(path)
            if stamp_from(status) not in stamps and status.st_ctime > awaited.end_utc:
                found.append(name)
    return sorted(found)


def _name_within(path: str, names: dict[str, str]) -> str | None:
    root = path
    while root not in names:
        if root == "/":
            return None
        root = posixpath.dirname(root)
    return posixpath.normpath(posixpath.join(names[root], posixpath.relpath(path, root)))


def _late_warnings(paths: list[str]) -> list[str]:
    return [naming("its data has changed since the job that it runs after has ended", paths)] if paths else []
