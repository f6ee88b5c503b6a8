"""Decide which changed files keep a plain `run` from starting. Blocks.

A project also has the results of its jobs, and no file system says who has written a file. So names decide:

| a file that existed at the submit                        | counts                                                  |
| a program, such as model.py                              | always                                                  |
| a small file that the command names, such as prompt.txt  | unless a command or a program writes to that very path  |
| YAML, TOML and the like                                  | the same, and unless it looks like a result             |
| JSON                                                     | the same, if it looks like settings or a program has it |
"""

from __future__ import annotations

import os
import re
from collections import deque
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice

from msgspec.structs import replace

from gpulayer.files.jobs.code_record import (
    FOUND,
    INPUT,
    OUTPUT,
    Examiner,
    Record,
    digest_of,
    entries_with_sources,
    fits_a_request,
    is_input,
    named_files,
)
from gpulayer.files.jobs.project import OUTPUTS, is_among_outputs
from gpulayer.files.snapshots.plan import WEIGHTS_SUFFIXES
from gpulayer.model.jobs.start_hold import is_code, is_program

SMALL_BYTES = 2**20
# These keep a submit quick beside a data set.
_ENTRIES_MAX = 10_000
_FOUND_MAX = 400
_FOUND_BYTES_MAX = 8 * 2**20
_JSON_PER_DIRECTORY_MAX = 50
_PROGRAMS_READ_MAX = 1000

_SETTINGS = r"conf|cfg|param|setting|option"
_RESULTS = r"(?<![a-z])(?:metric|result|score|log|history|state|stat|summary|prediction|report|out|output)s?(?![a-z])"
_PATH = r"""['"]?([^\s'";&|()<>,]+)"""
_WRITE = rf"""(?:>|\btee (?:-a )?|\b(?:to_|save)\w*\() ?{_PATH}|\({_PATH}['"](?:, ?(?:mode=)?['"][wa]|\)\.write)"""
_OUTPUT_OPTION = rf"(?:\s-o\s|[-.\s](?:out|output|save|log|results?)(?:[-_]?(?:file|path|to|json|csv))?[\s=]){_PATH}"


def guarded(
    recorded: Record, argv: Sequence[str], directory: str, awaited: Iterable[Sequence[str]], environ: Mapping[str, str]
) -> Record:
    """Add the code that Git does not know. `awaited` are the commands of the jobs in --after. Raises Unknown."""
    code = recorded.code
    examiner = Examiner(code.project, environ)
    named = named_files(argv, directory, code.project)
    fingerprints = dict(recorded.fingerprints)

    known = {*fingerprints, *(examiner.tracked() if code.basis == "git" else ())}
    found = _small_ones(code.project, _search(code.project, named, known))
    with_found = fingerprints | {path: FOUND + id for path, id in examiner.fingerprints(found, code.commit).items()}
    if fits_a_request(with_found):
        fingerprints = with_found

    commands = "\n".join(" ".join(command) for command in (argv, *awaited))
    words = _paths_in(commands, _WRITE) | _paths_in(commands, _OUTPUT_OPTION)
    written = named_files(["", *words], directory, code.project)
    for path in filter(recorded.fingerprints.__contains__, named):
        if _is_small_input(code.project, path):
            fingerprints[path] = INPUT + recorded.fingerprints[path]
    fingerprints |= {path: OUTPUT for path in written if not is_program(path)}

    sources = {path: id for path, id in fingerprints.items() if is_program(path) or _is_settings(path)}
    code = replace(code, guard=digest_of({"": "", **fingerprints}), sources=digest_of({"": "", **sources}))
    return Record(code, fingerprints)


def holding_changes(recorded: Record, changed: Sequence[str], environ: Mapping[str, str]) -> list[str]:
    """Return those of the changed files that hold the job. Raises Unknown."""
    root = recorded.code.project
    named = {path for path in changed if recorded.fingerprints.get(path, "").startswith(INPUT)}
    holding = [path for path in changed if is_program(path) or os.path.exists(os.path.join(root, path, ".git"))]
    doubtful = [path for path in changed if path not in holding and (path in named or _is_configuration(root, path))]
    if not doubtful:
        return holding
    programs = _text_of_programs(recorded, environ)
    written = {os.path.normpath(path) for path in _paths_in(programs, _WRITE)}
    for path in doubtful:
        is_read = path in named or not path.endswith(".json") or _is_settings(path)
        if path not in written and (is_read or re.search(rf"\b{re.escape(os.path.basename(path))}\b", programs)):
            holding.append(path)
    return sorted(holding)


def _search(root: str, named: Sequence[str], known: Collection[str]) -> Iterator[str]:
    """Yield the code that is not `known`, nearest to the root first."""
    # A home directory has many projects. Only those that the command names belong to the job.
    is_home = root in ("/", "/tmp", os.path.realpath(os.path.expanduser("~")))
    named_tops = {path.partition("/")[0] for path in named}
    unvisited = deque([""])
    entries_left = _ENTRIES_MAX
    while unvisited and entries_left > 0:
        directory = unvisited.popleft()
        entries = entries_with_sources(root, directory)
        entries_left -= max(len(entries), _ENTRIES_MAX // _FOUND_MAX)
        is_data = sum(entry.name.endswith(".json") for entry in entries) > _JSON_PER_DIRECTORY_MAX
        for entry in entries:
            path = directory + entry.name
            if path in known:
                continue
            if entry.is_dir(follow_symlinks=False):
                if directory or not is_home or path in named_tops:
                    unvisited.append(f"{path}/")
            elif is_code(path) and not entry.name.startswith(".") and not (is_data and path.endswith(".json")):
                yield path


def _small_ones(root: str, paths: Iterable[str]) -> list[str]:
    chosen = []
    left_bytes = _FOUND_BYTES_MAX
    for path in islice(paths, _FOUND_MAX):
        if (size := _size_of(root, path)) <= min(SMALL_BYTES, left_bytes):
            chosen.append(path)
            left_bytes -= size
    return chosen


def _size_of(root: str, path: str) -> int:
    try:
        return os.path.getsize(os.path.join(root, path))
    except OSError:
        return 0


def _is_small_input(root: str, path: str) -> bool:
    """An empty file is rather a lock or a signal."""
    return is_input(path) and not path.endswith(WEIGHTS_SUFFIXES) and 0 < _size_of(root, path) <= SMALL_BYTES


def _is_settings(path: str) -> bool:
    return is_code(path) and re.search(_SETTINGS, path.lower()) is not None


def _is_configuration(root: str, path: str) -> bool:
    directory, name = os.path.split(path)
    if not is_code(path) or path.startswith(".") or is_among_outputs(path, OUTPUTS):
        return False
    if re.search(_RESULTS, name.lower()) and not _is_settings(path):
        return False
    # A training saves its config.json beside its weights.
    neighbours = entries_with_sources(root, directory) if directory else []
    return not any(entry.name.endswith(WEIGHTS_SUFFIXES) for entry in neighbours)


def _paths_in(text: str, pattern: str) -> set[str]:
    return {found[1] or found[2] for found in re.finditer(pattern, text)}


def _text_of_programs(recorded: Record, environ: Mapping[str, str]) -> str:
    code = recorded.code
    tracked = Examiner(code.project, environ).tracked() if code.basis == "git" else ()
    paths = sorted(filter(is_program, {*recorded.fingerprints, *tracked}), key=lambda path: (path.count("/"), path))
    texts = []
    for path in paths[:_PROGRAMS_READ_MAX]:
        if 0 < _size_of(code.project, path) <= SMALL_BYTES:
            with suppress(OSError), open(os.path.join(code.project, path), errors="replace") as file:
                texts.append(file.read())
    return "\n".join(texts)
