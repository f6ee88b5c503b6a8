"""Record the code that a command would run, and find out later which of its files have changed. Blocks.

A record is the Git commit, and a fingerprint of each file that differs from it. Files that Git does not track count
only if they look like source code, because the results of earlier jobs are among them. A fingerprint is Git's own id
of the content, so committing a change does not count as a further change.
"""

import hashlib
import os
import re
import stat
import subprocess
import time
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from typing import NamedTuple

from gpulayer.files.jobs.project import DATABASE_SUFFIXES, OUTPUTS, Project, has_output_name, is_among_outputs
from gpulayer.files.transfers.environments import is_environment
from gpulayer.model.jobs.run.code import FINGERPRINTS_BYTES_MAX, FINGERPRINTS_MAX, Code, is_source

SECONDS_MAX = 2.0
MISSING = "missing"
# A fingerprint may begin with one of these (code_guard.py): the command reads the file, whose size follows; a command
# writes it; or only the search for code beside Git has found it.
INPUT = "input:"
OUTPUT = "output:"
FOUND = "found:"
# A larger file is known by its size and its time.
_HASHED_BYTES_MAX = 4 * 2**20
# An untracked directory with more entries holds data.
_UNTRACKED_ENTRIES_MAX = 1000
_UNTRACKED_DIRECTORIES_MAX = 200
_NO_SOURCES = (*OUTPUTS, "lightning_logs", "mlruns", "node_modules", "__pycache__", ".*")
_WORDS_MAX = 1000
# The number of fields before the path, by the first character of a line of `git status --porcelain=v2`.
_STATUS_FIELDS = {"1": 8, "u": 10}
_STATUS_ID_FIELD = 6
_SHA256_LENGTH = 64


class Unknown(Exception):
    """The code cannot be examined. The text says why."""


class Record(NamedTuple):
    code: Code
    fingerprints: dict[str, str]
    """By the path within the project, or by an absolute path."""
    writing_utc: tuple[float, float] | None = None
    """From when until when the job itself, and those that it runs after, may have written files."""


class _Status(NamedTuple):
    commit: str | None
    tracked: dict[str, str]
    """The files and submodules that differ from the commit, with their ids in it."""
    untracked: list[str]


class Examiner:
    """Examines one project within one time limit. Its methods raise Unknown."""

    def __init__(self, root: str, environ: Mapping[str, str], deadline: float | None = None) -> None:
        self._root = root
        # In a Git hook, these name the hook's repository.
        self._env = {key: environ[key] for key in environ.keys() - {"GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE"}}
        self._deadline = deadline or time.monotonic() + SECONDS_MAX

    def uncommitted(self) -> tuple[str | None, dict[str, str]]:
        """Return the commit, and the fingerprints of what differs from it."""
        status = self._status()
        paths = [*status.tracked, *self._untracked_sources(status.untracked)]
        return status.commit, self.fingerprints(paths, status.commit)

    def commit(self) -> str:
        return self._git("rev-parse", "--verify", "HEAD", ending="\n")[0]

    def fingerprints(self, paths: Sequence[str], commit: str | None) -> dict[str, str]:
        if len(paths) > FINGERPRINTS_MAX:
            raise Unknown(f"over {FINGERPRINTS_MAX} files are not committed")
        return {path: self._fingerprint(path, commit) for path in paths}

    def differing(self, fingerprints: Mapping[str, str], commit: str | None) -> list[str]:
        ids = {path: id_in(known) for path, known in fingerprints.items() if known != OUTPUT}
        return [path for path, id in ids.items() if self._fingerprint(path, commit) != id]

    def tracked(self) -> dict[str, str]:
        """Return the staged id of each file."""
        lines = (line.partition("\t") for line in self._git("ls-files", "-z", "--stage"))
        return {path: description.split()[1] for description, _, path in lines}

    def changed_in_git(self, commit: str | None, fingerprints: Mapping[str, str]) -> list[str]:
        """Return the files that were as in `commit`, and no longer are."""
        status = self._status()
        committed: dict[str, str] = {}
        if commit is not None and status.commit != commit:
            committed = self._ids_before(commit, status.commit)
        before = {path: id for path, id in (status.tracked | committed).items() if path not in fingerprints}
        # A file that the commit lacks is new, or was there as an untracked one.
        existing = (path for path, id in before.items() if id != MISSING)
        return [
            path for path in existing if path not in status.tracked or self._fingerprint(path, commit) != before[path]
        ]

    def _status(self) -> _Status:
        options = ("--porcelain=v2", "-z", "--branch", "--no-ahead-behind", "--no-renames", "--untracked-files=normal")
        commit = None
        tracked = {}
        untracked = []
        for line in self._git("status", *options, "--ignore-submodules=untracked"):
            if found := re.fullmatch(r"# branch\.oid ([0-9a-f]+)", line):
                commit = found[1]
            elif line[0] == "?":
                untracked.append(line[2:])
            elif line[0] in _STATUS_FIELDS:
                fields = line.split(" ", _STATUS_FIELDS[line[0]])
                tracked[fields[-1]] = _id_or_missing(fields[_STATUS_ID_FIELD])
        return _Status(commit, tracked, untracked)

    def _ids_before(self, commit: str, now: str | None) -> dict[str, str]:
        """Return the ids in `commit` of the files that are different in `now`."""
        if now is None:
            raise Unknown("the repository has no commit")
        lines = self._git("diff-tree", "-r", "-z", "--no-renames", "--no-abbrev", commit, now, "--")
        ids = (description.split()[2] for description in lines[::2])
        return {path: _id_or_missing(id) for path, id in zip(lines[1::2], ids, strict=True)}

    def _untracked_sources(self, untracked: Sequence[str]) -> Iterator[str]:
        """Git names a directory in place of its files. Those nearest to the root are searched first."""
        yield from (path for path in untracked if is_source(path))
        unvisited = deque(path for path in untracked if path.endswith("/"))
        for _ in range(_UNTRACKED_DIRECTORIES_MAX):
            if not unvisited:
                return
            directory = unvisited.popleft()
            self._seconds_left()
            for entry in entries_with_sources(self._root, directory):
                if entry.is_dir(follow_symlinks=False):
                    unvisited.append(f"{directory}{entry.name}/")
                elif is_source(entry.name):
                    yield directory + entry.name

    def _fingerprint(self, path: str, commit: str | None) -> str:
        self._seconds_left()
        whole_path = os.path.join(self._root, path)
        try:
            found = os.lstat(whole_path)
            if stat.S_ISLNK(found.st_mode):
                return blob_id(os.fsencode(os.readlink(whole_path)), commit)
            if stat.S_ISDIR(found.st_mode) and os.path.exists(f"{whole_path}/.git"):
                inner_commit, fingerprints = Examiner(whole_path, self._env, self._deadline).uncommitted()
                sources = {path: each for path, each in fingerprints.items() if is_source(path)}
                return f"{inner_commit}{digest_of(sources) or ''}"
            if not stat.S_ISREG(found.st_mode):
                return MISSING
            if found.st_size > _HASHED_BYTES_MAX:
                return f"{found.st_size}-{found.st_mtime_ns}"
            with open(whole_path, "rb") as file:
                return blob_id(file.read(_HASHED_BYTES_MAX), commit)
        except OSError:
            return MISSING

    def _git(self, *arguments: str, ending: str = "\0") -> list[str]:
        command = ["git", "--no-optional-locks", "-c", "core.fsmonitor=", "-C", self._root, *arguments]
        try:
            done = subprocess.run(
                command, env=self._env, stdin=subprocess.DEVNULL, capture_output=True, timeout=self._seconds_left()
            )
        except subprocess.TimeoutExpired:
            raise _too_slow() from None
        except OSError as error:
            raise Unknown(f"git cannot be started: {error.strerror}") from None
        if done.returncode != 0:
            raise Unknown(f"git {arguments[0]} has failed")
        return os.fsdecode(done.stdout).split(ending)[:-1]

    def _seconds_left(self) -> float:
        if (seconds := self._deadline - time.monotonic()) <= 0:
            raise _too_slow()
        return seconds


def record(project: Project, named: Sequence[str], program: str | None, environ: Mapping[str, str]) -> Record:
    """`named` are the files of the command line. Raises Unknown."""
    examiner = Examiner(project.root, environ)
    if project.is_git:
        commit, changes = examiner.uncommitted()
        # Git may ignore a file of the command, or it may lie outside the project.
        fingerprints = examiner.fingerprints(list(filter(is_input, named)), commit) | changes
    else:
        commit = None
        fingerprints = changes = examiner.fingerprints(named, None)
    if not fits_a_request(fingerprints):
        raise Unknown("too many files are not committed")
    code = Code(
        basis="git" if project.is_git else "files",
        project=project.root,
        commit=commit,
        changes=digest_of(changes),
        program=program,
    )
    return Record(code, fingerprints)


def fits_a_request(fingerprints: Mapping[str, str]) -> bool:
    size = sum(len(ascii(path)) + len(INPUT) + len(each) for path, each in fingerprints.items())
    return len(fingerprints) <= FINGERPRINTS_MAX and size <= FINGERPRINTS_BYTES_MAX


def id_in(fingerprint: str) -> str:
    return fingerprint.rpartition(":")[2]


def _id_or_missing(id: str) -> str:
    return id if id.strip("0") else MISSING


def changed_files(recorded: Record, environ: Mapping[str, str]) -> list[str]:
    """Raises Unknown."""
    code = recorded.code
    examiner = Examiner(code.project, environ)
    changed = examiner.differing(recorded.fingerprints, code.commit)
    if code.basis == "git" and code.snapshot is None:
        changed += examiner.changed_in_git(code.commit, recorded.fingerprints)
    return sorted(changed)


def named_files(argv: Sequence[str], directory: str, root: str) -> list[str]:
    """Return the files that a command names, as in `train.py`, `--config=a.yaml`, `-m pkg.train` or `sh -c '…'`."""
    program = [argv[0]] if "/" in argv[0] else []
    parts = [part for word in argv[1:] for part in re.split(r"""[\s=;&|<>()'"]+""", word)]
    modules = [parts[at + 1].replace(".", "/") for at, part in enumerate(parts[:-1]) if part == "-m"]
    of_modules = [module + ending for module in modules for ending in (".py", "/__main__.py")]
    found = {}
    for word in islice(dict.fromkeys([*program, *argv[1:], *parts, *of_modules]), _WORDS_MAX):
        path = os.path.join(directory, word)
        if not os.path.isfile(path):
            continue
        path = os.path.realpath(path)
        is_system_file = path.startswith(("/proc/", "/sys/", "/usr/", "/bin/"))  # these differ between hosts
        if path.startswith(f"{root}/"):
            found[path.removeprefix(f"{root}/")] = True
        elif not is_system_file:
            found[path] = True
    return list(found)


def entries_with_sources(root: str, directory: str) -> list[os.DirEntry[str]]:
    """Return nothing for outputs, environments and data. The root itself may have any name."""
    path = os.path.join(root, directory).rstrip("/") or "/"
    is_output = has_output_name(os.path.basename(path), _NO_SOURCES) and not os.path.exists(f"{path}/__init__.py")
    if directory and (is_output or is_environment(path)):
        return []
    try:
        with os.scandir(path) as listing:
            entries = list(islice(listing, _UNTRACKED_ENTRIES_MAX + 1))
    except OSError:
        return []
    return [] if len(entries) > _UNTRACKED_ENTRIES_MAX else sorted(entries, key=lambda entry: entry.name)


def is_input(path: str) -> bool:
    """Return whether a file that a command names is unlikely to be written by other jobs."""
    is_written = path.endswith((".log", *DATABASE_SUFFIXES)) or is_among_outputs(path, OUTPUTS)
    return is_source(path) or not is_written


def digest_of(fingerprints: Mapping[str, str]) -> str | None:
    if not fingerprints:
        return None
    listing = "\0".join(f"{path}\0{fingerprints[path]}" for path in sorted(fingerprints))
    return hashlib.sha256(os.fsencode(listing)).hexdigest()


def blob_id(content: bytes, commit: str | None) -> str:
    algorithm = "sha256" if len(commit or "") == _SHA256_LENGTH else "sha1"
    return hashlib.new(algorithm, b"blob %d\0%b" % (len(content), content), usedforsecurity=False).hexdigest()


def _too_slow() -> Unknown:
    return Unknown(f"examining the project takes over {SECONDS_MAX:g}s")
