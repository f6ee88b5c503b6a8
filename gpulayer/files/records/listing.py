"""List the sizes and times of a tree's files, with a bounded amount of work.

A tree may have a million images, so most listings are partial. The work goes to small directories and to rare kinds of
files first: data/train.txt is listed, however many files data/images/ has. What has not been listed is *unknown*.
"""

import heapq
import os
import posixpath
import stat
import time
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from itertools import islice
from typing import NamedTuple, TypeAlias

from msgspec import Struct

from gpulayer.files.jobs.project import DATABASE_SUFFIXES, OUTPUTS, has_output_name
from gpulayer.files.snapshots.plan import is_never_taken
from gpulayer.files.transfers.environments import is_environment

Stamp: TypeAlias = tuple[int, int]
"""A file's size, and its time of modification in nanoseconds."""

FILES_MAX = 2000
NAMES_PER_DIRECTORY_MAX = 2000
# Reading a name is about ten times as fast as asking for a file's status.
_NAMES_PER_FILE = 10
_NAMES_PER_VISIT = 40
# Among this many directories, such as the classes of a data set, no more names are read than can be listed.
_CROWD = 200
_SUBDIRECTORIES = "/"
_BLOCK_BYTES = 4096


class Listing(Struct):
    files: dict[str, Stamp] = {}
    directories: dict[str, bool] = {}
    """Whether all of a directory's own entries are listed."""

    def lacks(self, path: str) -> bool:
        """Return whether a path is known not to have existed."""
        while path and path not in self.files and not is_never_taken(posixpath.basename(path)):
            path = posixpath.dirname(path)
            if path in self.directories:
                return self.directories[path]
        return False

    @property
    def partial(self) -> list[str]:
        """The topmost directories with unknown files."""
        unfinished = (path for path, is_complete in self.directories.items() if not is_complete)
        return sorted(path for path in unfinished if self._has_only_complete_parents(path))

    def _has_only_complete_parents(self, path: str) -> bool:
        while path:
            path = posixpath.dirname(path)
            if not self.directories.get(path, True):
                return False
        return True


class Limits(NamedTuple):
    files: int
    seconds: float
    reads_whole_top: bool = False
    """Read all names in the top directory, to find a train.txt among a million images. That takes about a second."""


def stamp_from(found: os.stat_result) -> Stamp:
    return found.st_size, found.st_mtime_ns


def kind_of(path: str) -> str:
    """Return a name's last suffix, which the files of one data set or of one sweep usually share."""
    stem, _, suffix = path.rpartition("/")[2].rpartition(".")
    return suffix if stem else ""


def is_database(path: str) -> bool:
    """The jobs of a study are meant to change these, and their journals."""
    return path.endswith(DATABASE_SUFFIXES) or path.rpartition("-")[0].endswith(DATABASE_SUFFIXES)


def list_data(listing: Listing, base: str, top: str, limits: Limits) -> None:
    """Add the file or the directory `top`, which is relative to `base`. Links are followed, as the job would."""
    try:
        found = os.stat(f"{base}/{top}")
    except FileNotFoundError:
        listing.directories[top] = True
    except OSError:
        listing.directories[top] = False
    else:
        if stat.S_ISDIR(found.st_mode):
            _Lister(listing, base, limits, outputs_since_ns=None).run(top)
        elif stat.S_ISREG(found.st_mode):
            listing.files[top] = stamp_from(found)


def list_outputs(directory: str, since_ns: int, limits: Limits) -> Listing:
    """List a job's own directory, without following links. Places where it has probably written come first."""
    listing = Listing()
    _Lister(listing, directory, limits, outputs_since_ns=since_ns).run("")
    return listing


def add_files(listing: Listing, base: str, paths: Iterable[str], deadline: float) -> list[str]:
    """Add certain files that are not listed yet. Return those that do not exist."""
    missing = []
    for path in paths:
        if path in listing.files:
            continue
        if time.monotonic() > deadline:
            break
        try:
            listing.files[path] = stamp_from(os.stat(f"{base}/{path}"))
        except FileNotFoundError, NotADirectoryError:
            missing.append(path)
        except OSError:
            continue
    return missing


class _Directory(NamedTuple):
    """The smallest is visited first."""

    rank: int
    """0 if it has a new entry, 1 among the outputs, and otherwise 2."""
    cost: int
    path: str
    crowd: int
    """The product of the numbers of subdirectories on the way to it. 1,000 classes of images weigh as one tree."""


class _Group(NamedTuple):
    """The files of one kind in one directory. The smallest is listed first."""

    rank: int
    weight: int
    directory: str
    names: list[str]


class _Lister:
    def __init__(self, listing: Listing, base: str, limits: Limits, outputs_since_ns: int | None) -> None:
        self._listing = listing
        self._base = base
        self._limits = limits
        self._outputs_since_ns = outputs_since_ns
        self._follows_links = outputs_since_ns is None
        self._deadline = 0.0
        self._names_left = limits.files * _NAMES_PER_FILE
        self._files_in_crowds = 0
        self._unvisited: list[_Directory] = []
        self._groups: list[_Group] = []
        self._seen: set[tuple[int, int]] = set()

    def run(self, top: str) -> None:
        # Names get half of the time, so that a slow file server leaves some for the files.
        self._deadline = time.monotonic() + self._limits.seconds / 2
        self._visit(_Directory(0, 0, top, 1), reads_all=self._limits.reads_whole_top)
        while self._unvisited and self._names_left > 0 and time.monotonic() < self._deadline:
            directory = heapq.heappop(self._unvisited)
            if directory.crowd < _CROWD or self._files_in_crowds < self._limits.files:
                self._visit(directory, reads_all=False)
        self._deadline = time.monotonic() + self._limits.seconds / 2
        self._list_files()

    def _visit(self, directory: _Directory, *, reads_all: bool) -> None:
        self._names_left -= _NAMES_PER_VISIT
        # A project's root may be an environment as well.
        if directory.path and is_environment(f"{self._base}/{directory.path}"):
            self._listing.directories[directory.path] = True
            return
        try:
            kinds, is_complete = self._read(directory.path, reads_all)
        except OSError:
            kinds, is_complete = {}, False
        self._listing.directories[directory.path] = is_complete
        self._names_left -= sum(map(len, kinds.values()))
        subdirectories = kinds.pop(_SUBDIRECTORIES, [])
        if directory.crowd >= _CROWD and self._follows_links:
            self._files_in_crowds += sum(map(len, kinds.values()))
        for name in subdirectories:
            self._queue(directory, name, directory.crowd * len(subdirectories))
        self._groups += [
            _Group(directory.rank, len(names) * directory.crowd, directory.path, names) for names in kinds.values()
        ]

    def _read(self, path: str, reads_all: bool) -> tuple[dict[str, list[str]], bool]:
        """Return the names by their kind, and whether those are all."""
        kinds = defaultdict[str, list[str]](list)
        count = 0
        with os.scandir(f"{self._base}/{path}") as entries:
            for count, entry in enumerate(islice(entries, None if reads_all else NAMES_PER_DIRECTORY_MAX + 1), 1):
                kind = _SUBDIRECTORIES if self._is_directory(entry) else kind_of(entry.name)
                if len(kinds[kind]) < NAMES_PER_DIRECTORY_MAX and not is_never_taken(entry.name):
                    kinds[kind].append(entry.name)
                is_time_to_check = count % 1000 == 0
                if is_time_to_check and (time.monotonic() > self._deadline or len(kinds) > NAMES_PER_DIRECTORY_MAX):
                    return kinds, False
        return kinds, count <= NAMES_PER_DIRECTORY_MAX

    def _is_directory(self, entry: os.DirEntry[str]) -> bool:
        try:
            return entry.is_dir(follow_symlinks=self._follows_links)
        except OSError:  # such as a loop of links
            return False

    def _queue(self, parent: _Directory, name: str, crowd: int) -> None:
        path = _joined(parent.path, name)
        self._listing.directories[path] = False
        if time.monotonic() > self._deadline:
            return
        self._names_left -= _NAMES_PER_FILE // 2
        with suppress(OSError):
            found = os.stat(f"{self._base}/{path}")
            if (found.st_dev, found.st_ino) in self._seen:
                return
            self._seen.add((found.st_dev, found.st_ino))
            # Most file systems report a larger size for a directory with more entries.
            cost = max(found.st_size, _BLOCK_BYTES) * crowd
            heapq.heappush(self._unvisited, _Directory(self._rank(path, found), cost, path, crowd))

    def _rank(self, path: str, found: os.stat_result) -> int:
        if self._outputs_since_ns is None or found.st_mtime_ns >= self._outputs_since_ns:
            return 0
        return 1 if any(has_output_name(name, OUTPUTS) for name in path.split("/")) else 2

    def _list_files(self) -> None:
        files_left = self._limits.files
        for group in sorted(self._groups):
            for name in group.names:
                if files_left <= 0 or time.monotonic() > self._deadline:
                    self._listing.directories[group.directory] = False
                    break
                files_left -= 1
                self._add_file(group.directory, name)

    def _add_file(self, directory: str, name: str) -> None:
        path = _joined(directory, name)
        try:
            found = os.stat(f"{self._base}/{path}", follow_symlinks=self._follows_links)
        except FileNotFoundError:
            return
        except OSError:
            self._listing.directories[directory] = False
            return
        self._listing.files[path] = stamp_from(found)


def _joined(directory: str, name: str) -> str:
    """posixpath.join would take longer than the file's status."""
    return f"{directory}/{name}" if directory else name
