"""Decide which changed files keep a plain `run` from starting. Blocks.

A project also has the results of its jobs, and no file system says who has written a file. So names decide:

| a file that existed at the submit                        | counts                                                  |
| a program, such as model.py                              | always                                                  |
| a small file that the command names, such as prompt.txt  | unless a command or a program writes to that very path  |
| YAML, TOML and the like                                  | the same, and unless it looks like a result             |
| JSON                                                     | the same, if it looks like settings or a program has it |

Such a change is only *doubtful*, and causes a warning, if a job may well have made it: the file lies among generated
ones, a table has only grown, or data has changed while the job itself or one that it runs after was running.
"""

import os
import re
import time
from collections import deque
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from typing import NamedTuple

from msgspec.structs import replace

from gpulayer.files.jobs.code_record import (
    FOUND,
    INPUT,
    MISSING,
    OUTPUT,
    Examiner,
    Record,
    blob_id,
    digest_of,
    entries_with_sources,
    fits_a_request,
    id_in,
    is_input,
    named_files,
)
from gpulayer.files.jobs.project import OUTPUTS, is_among_outputs
from gpulayer.files.snapshots.plan import WEIGHTS_SUFFIXES
from gpulayer.model.jobs.run.code import is_source
from gpulayer.model.jobs.run.start_hold import is_code, is_program

SMALL_BYTES = 2**20
# These keep a submit quick beside a data set.
_ENTRIES_MAX = 10_000
_FOUND_MAX = 400
_FOUND_BYTES_MAX = 8 * 2**20
_JSON_PER_DIRECTORY_MAX = 50
_PROGRAMS_READ_MAX = 1000
# A file server has a clock of its own.
_CLOCKS_APART_SECONDS = 2.0

_TABLE_SUFFIXES = (".csv", ".tsv", ".jsonl")
_SETTINGS = r"config|confs?(?![a-z])|cfg|param|setting|option|prompt(?!s\.)|(?:^|/)\.env$"
_SETTINGS_DIRECTORY = r"(?:^|/)(?:confs?|configs?|cfgs?|settings|params|options)/"
# Jobs write best_params.json and tokenizer_config.json.
_NO_SETTINGS = r"best|tokenizer"
_GENERATED = r"^(?:[^/]+/)*(?:gen|generated|build|cache|tmp)/"
_RESULTS = (
    r"(?<![a-z])(?:metric|result|score|log|history|state|stat|status|progress|summary|prediction|report|out|output)s?"
    r"(?![a-z])"
)
_PATH = r"""['"]?([^\s'";&|()<>,]+)"""
_WRITE = rf"""(?:>|\btee (?:-a )?|\b(?:to_|save)\w*\() ?{_PATH}|\({_PATH}['"](?:, ?(?:mode=)?['"][wa]|\)\.write)"""
_OUTPUT_OPTION = rf"(?:\s-o\s|[-.\s](?:out|output|save|log|results?)(?:[-_]?(?:file|path|to|json|csv))?[\s=]){_PATH}"


class Changes(NamedTuple):
    holding: list[str]
    doubtful: list[str]


def guarded(
    recorded: Record, argv: Sequence[str], directory: str, awaited: Iterable[Sequence[str]], environ: Mapping[str, str]
) -> Record:
    """Add the code that Git does not know. `awaited` are the commands of the jobs in --after. Raises Unknown."""
    code = recorded.code
    examiner = Examiner(code.project, environ)
    named = named_files(argv, directory, code.project)
    fingerprints = dict(recorded.fingerprints)

    tracked = examiner.tracked() if code.basis == "git" else {}
    found = _small_ones(code.project, _search(code.project, named, {*fingerprints, *tracked}))
    with_found = fingerprints | {path: FOUND + id for path, id in examiner.fingerprints(found, code.commit).items()}
    if fits_a_request(with_found):
        fingerprints = with_found

    commands = "\n".join(" ".join(command) for command in (argv, *awaited))
    words = _paths_in(commands, _WRITE) | _paths_in(commands, _OUTPUT_OPTION)
    written = named_files(["", *words], directory, code.project)
    for path in filter(recorded.fingerprints.__contains__, named):
        if _is_small_input(code.project, path):
            fingerprints[path] = f"{INPUT}{_size_of(code.project, path)}:{recorded.fingerprints[path]}"
    fingerprints |= {path: OUTPUT for path in written if not is_program(path)}

    # Equal for equal sources, whether or not they are committed.
    ids = tracked | {path: id_in(each) for path, each in fingerprints.items() if not re.search(_GENERATED, path)}
    sources = {path: id for path, id in ids.items() if is_program(path) or _is_known_input(path, named)}
    sources = {path: id for path, id in sources.items() if id not in ("", MISSING)}
    code = replace(code, guard=digest_of({"": "", **fingerprints}), sources=digest_of({"": "", **sources}))
    return Record(code, fingerprints)


def judged_changes(recorded: Record, changed: Sequence[str], environ: Mapping[str, str]) -> Changes:
    """Raises Unknown."""
    counted = _counted(recorded, changed, environ)
    doubtful = [path for path in counted if _may_be_output(recorded, path)]
    return Changes([path for path in counted if path not in doubtful], doubtful)


def _may_be_output(recorded: Record, path: str) -> bool:
    """Return whether a job may have changed this file, rather than a person."""
    fingerprint = recorded.fingerprints.get(path, "")
    is_below = "/" in path and fingerprint.startswith(FOUND)
    if re.search(_SETTINGS_DIRECTORY, path) and not re.search(_GENERATED, path):
        return False  # people edit an ignored conf/local.yaml
    if _is_settings(path):  # a sweep rewrites its exp/0/config.json
        return is_below and has_changed_while_jobs_ran(recorded, path)
    if is_below and recorded.code.basis == "git":  # such as the ignored exp/args.yaml
        return True
    if fingerprint and not fingerprint.startswith(INPUT) and re.search(_GENERATED, path):
        return True
    is_submodule = os.path.isdir(os.path.join(recorded.code.project, path))
    if is_program(path) or is_submodule or (is_source(path) and not is_below):
        return False
    return _has_grown(recorded, path) or has_changed_while_jobs_ran(recorded, path)


def _has_grown(recorded: Record, path: str) -> bool:
    """Unrelated jobs append their rows to one table."""
    if not path.endswith(_TABLE_SUFFIXES) or path not in recorded.fingerprints:
        return False
    size, _, id = recorded.fingerprints[path].removeprefix(INPUT).partition(":")
    with suppress(OSError, ValueError), open(os.path.join(recorded.code.project, path), "rb") as file:
        return blob_id(file.read(int(size)), recorded.code.commit) == id
    return False


def has_changed_while_jobs_ran(recorded: Record, path: str) -> bool:
    if recorded.writing_utc is None:
        return False
    from_utc, until_utc = recorded.writing_utc
    try:
        changed_at_utc = os.lstat(os.path.join(recorded.code.project, path)).st_ctime
    except OSError:  # a job that still runs may be replacing it
        changed_at_utc = time.time()
    return from_utc - _CLOCKS_APART_SECONDS <= changed_at_utc <= until_utc + _CLOCKS_APART_SECONDS


def _counted(recorded: Record, changed: Sequence[str], environ: Mapping[str, str]) -> list[str]:
    root = recorded.code.project
    if recorded.code.snapshot is not None:
        return [path for path in changed if is_program(path) and not path.startswith(f"{root}/")]
    named = {path for path in changed if recorded.fingerprints.get(path, "").startswith(INPUT)}
    counted = [path for path in changed if is_program(path) or os.path.exists(os.path.join(root, path, ".git"))]
    others = [path for path in changed if path not in counted and (path in named or _is_configuration(root, path))]
    if not others:
        return counted
    programs = _text_of_programs(recorded, environ)
    written = {os.path.normpath(path) for path in _paths_in(programs, _WRITE)}
    for path in others:
        is_read = path in named or not path.endswith(".json") or _is_settings(path)
        if path not in written and (is_read or re.search(rf"\b{re.escape(os.path.basename(path))}\b", programs)):
            counted.append(path)
    return sorted(counted)


def with_outside_programs(recorded: Record) -> Record:
    """Guard a snapshot if its command names a program outside the project, of which it has no copy."""
    inside = f"{recorded.code.project}/"  # there, it is behind a link, which means the present contents
    named = recorded.fingerprints
    if all(path.startswith(inside) or not is_program(path) for path in named):
        return recorded
    return Record(replace(recorded.code, guard=digest_of(named)), named)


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
    return re.search(_SETTINGS, path.lower()) is not None and re.search(_NO_SETTINGS, path.lower()) is None


def _is_known_input(path: str, named: Collection[str]) -> bool:
    """Return whether it is a configuration, and not one that a job may have saved, such as ck/config.json."""
    if is_source(path) and (path in named or "/" not in path):
        return True
    return is_code(path) and _is_settings(os.path.dirname(path) or path)


def _is_configuration(root: str, path: str) -> bool:
    directory, name = os.path.split(path)
    if name == ".env":  # not `is_code`, since it may have secrets, of which a submit must store nothing
        return True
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
