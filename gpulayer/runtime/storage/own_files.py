"""Find out whether a service has written files that a new instance would lack. Blocks.

Caches, logs, and whatever its bundle, inputs and setup have brought do not count. In any doubt it has files.
"""

import os
import re
import time
from collections import deque
from collections.abc import Iterator
from contextlib import closing, suppress
from itertools import islice
from pathlib import Path

from gpulayer.files.transfers.environments import is_environment, is_made_by_tool
from gpulayer.files.transfers.tree_reader import TreeReader
from gpulayer.model.errors import GpulayerError
from gpulayer.model.jobs.replicas.replica import OwnFiles
from gpulayer.runtime.host.diagnosis import NETWORK_FILE_SYSTEMS, file_system_of
from gpulayer.runtime.process.adoption import is_setup
from gpulayer.runtime.process.sandbox.inherited_directories import holder_of
from gpulayer.shim import notes

SEARCH_SECONDS_MAX = 2.0
NAMED_MAX = 5
_READY = "ready.done"
_CACHE_DIRECTORY = re.compile(r"__pycache__|\.?cache|\..+_cache|\.(hub|modules|npm|nv|triton)|node_modules")
# A job's home may be its working directory. Jupyter writes to these as soon as an open browser tab reconnects.
_OF_TOOLS = ("/.jupyter", "/.ipython", "/.local/share/jupyter", "/.virtual_documents", "/.config")
# A database's journal may be named 000003.log, and a training may save its model below logs/.
_LOG_FILE = re.compile(r"(?!\d{6}\.log).+\.(log|log\.[\d-]+|pid)|nohup\.out")
_LOG_DIRECTORIES = ("log", "logs")


def note_first_ready(sandbox: Path) -> None:
    with suppress(OSError):
        (holder_of(sandbox) / _READY).touch(exist_ok=False)


def has_been_ready(sandbox: Path) -> bool:
    """Return whether a service that may have files of its own has been ready in this sandbox's directory."""
    return os.path.exists(holder_of(sandbox) / _READY)


def own_files(sandbox: Path, workdir: str | None) -> OwnFiles:
    """`workdir` is that of a job which does not work in its sandbox."""
    found: OwnFiles = "none"
    sandbox = holder_of(sandbox)  # what earlier attempts have written in the directory counts too
    try:
        directory = os.path.realpath(sandbox / "work" / (workdir or ""))
        if workdir is not None and _is_shared(directory):
            return "none"
        prepared_at_ns = _prepared_at_ns(sandbox, is_elsewhere=workdir is not None)
        ready_at_ns = _written_at_ns(sandbox / _READY)
        for _, changed_at_ns in _changes(directory):
            if 0 < ready_at_ns < changed_at_ns:
                return "from_use"
            if changed_at_ns > prepared_at_ns:
                found = "from_start"
    except OSError, GpulayerError:
        return "from_start"
    return found


def written_since_ready(sandbox: Path) -> list[str]:
    """Name a few files that a service has certainly written while it was in use. In any doubt there are none."""
    holder = holder_of(sandbox)
    found: list[str] = []
    with suppress(OSError, GpulayerError):
        if ready_at_ns := _written_at_ns(holder / _READY):
            written = (path for path, at_ns in _changes(os.path.realpath(holder / "work")) if at_ns > ready_at_ns)
            found += islice(written, NAMED_MAX)
    return found


def has_left_no_files(sandbox: Path) -> bool:
    """Return whether an ended job has added nothing to its bundle and inputs. Its log files count as results."""
    work = sandbox / "work"
    try:
        if work.is_symlink() or (sandbox / "held-back").exists():
            return False  # the directory has been that of other attempts or owners too
        if not work.exists():
            return True
        # A service and a later attempt may have had files before their bundle arrived.
        is_first_use = sandbox.name.endswith(".1") and not has_been_ready(sandbox)
        steps = ("bundle.done", "inputs.done") if is_first_use else ()
        prepared_at_ns = max((_written_at_ns(sandbox / name) for name in steps), default=0)
        return all(at_ns <= prepared_at_ns for _, at_ns in _changes(str(work), with_logs=True))
    except OSError, GpulayerError:
        return False


def _is_shared(directory: str) -> bool:
    mounts = Path("/proc/self/mountinfo").read_text(errors="replace")
    return file_system_of(directory, mounts) in NETWORK_FILE_SYSTEMS


def _prepared_at_ns(sandbox: Path, *, is_elsewhere: bool) -> int:
    steps = [sandbox / "bundle.done", sandbox / "inputs.done"]
    steps += [sandbox / f"runs/{each.run:06d}" for each in notes.read_all(f"{sandbox}/runs") if is_setup(each.marker)]
    if is_elsewhere:
        steps.append(sandbox / "attempt.json")
    return max(map(_written_at_ns, steps))


def _written_at_ns(path: Path) -> int:
    return path.stat().st_mtime_ns if path.exists() else 0


def _changes(directory: str, *, with_logs: bool = False) -> Iterator[tuple[str, int]]:
    """Yield each file that counts and its last change, from the top down. Raises TimeoutError in a huge tree."""
    deadline = time.monotonic() + SEARCH_SECONDS_MAX
    with closing(TreeReader(directory)) as reader:
        pending = deque(reader.names_in(""))
        while pending:
            if time.monotonic() > deadline:
                raise TimeoutError
            path = pending.popleft()
            with suppress(FileNotFoundError):  # the service is running
                kind, status, _ = reader.entry(path)
                if is_made_by_tool(directory, path):
                    continue
                if kind == "file" and (with_logs or not _is_log(path)):
                    yield path, status.st_ctime_ns
                # A batch job that fills cache/ has usually been submitted for just that.
                is_result = with_logs and os.path.basename(path) == "cache"
                if kind == "directory" and (is_result or not _is_derived(reader.whole_path(path))):
                    pending += [f"{path}/{below}" for below in reader.names_in(path)]


def _is_log(path: str) -> bool:
    directory, name = os.path.split(path)
    return os.path.basename(directory) in _LOG_DIRECTORIES or _LOG_FILE.fullmatch(name) is not None


def _is_derived(directory: str) -> bool:
    if _CACHE_DIRECTORY.fullmatch(os.path.basename(directory)) or directory.endswith(_OF_TOOLS):
        return True
    return os.path.lexists(f"{directory}/CACHEDIR.TAG") and not is_environment(directory)  # uv tags those too
