"""Pack an executor's calls into a bundle, and unpack their results. runners/call.py is the other side."""

import os
import pickle
import shutil
import struct
import sys
import tempfile
from collections.abc import Sequence
from importlib import import_module
from importlib.resources import files
from itertools import accumulate
from types import ModuleType
from typing import Any, NamedTuple

from gpulayer.client.sync import Job
from gpulayer.files.transfers.bundle_scan import scan
from gpulayer.files.transfers.ignore_rules import refusal
from gpulayer.files.transfers.windows_checkout import Converted, with_line_feeds
from gpulayer.model.errors import GpulayerError, InvalidRequest
from gpulayer.model.trees.bundle import BundleEntry

_DIRECTORY = ".gpulayer-call"
_VERSION = f"{sys.version_info[0]}.{sys.version_info[1]}"
# Runs the first of three interpreters that the node has.
_LAUNCH = (
    'for p in "$1" "$2" "$3"; do command -v "$p" >/dev/null && shift 3 && exec "$p" "$@"; done; '
    'echo "no Python was found: tried $1, $2 and $3; set the python argument of gl.Executor" >&2; exit 127'
)


class RemoteTraceback(Exception):
    """The traceback on the node. It is the `__cause__` of the exception that a future raises."""


class Outcome(NamedTuple):
    """The values of a task's calls, up to the first one that raised."""

    values: Sequence[Any]
    error: BaseException | None = None


def pickler() -> ModuleType:
    """Return cloudpickle. Raises InvalidRequest if it is not installed."""
    try:
        return import_module("cloudpickle")
    except ImportError:
        raise InvalidRequest("gl.Executor needs cloudpickle", hint="pip install cloudpickle") from None


def command(python: str | None, workdir: str | None) -> list[str]:
    """Return a task's command. By default it prefers this program's interpreter, if the node has that path."""
    candidates = [python] * 3 if python else [sys.executable, f"python{_VERSION}", "python3"]
    return ["sh", "-c", _LAUNCH, "executor", *candidates, f"{_DIRECTORY}/call.py", _VERSION, *filter(None, [workdir])]


class Stage:
    """A temporary directory with a copy of the user's bundle, to which the calls of one job at a time are added."""

    def __init__(self, bundle: str | None) -> None:
        self._directory = tempfile.TemporaryDirectory(prefix="gpulayer-executor-")
        self.path = self._directory.name
        self._own = os.path.join(self.path, _DIRECTORY)
        try:
            self._fill(bundle)
        except BaseException:
            self.close()
            raise

    def _fill(self, bundle: str | None) -> None:
        for entry in scan(bundle) if bundle else ():
            # A task that has an executor of its own may ship its working directory.
            if entry.path == ".gpulayerignore" or entry.path.partition("/")[0] == _DIRECTORY:
                continue
            source = f"{bundle}/{entry.path}"
            copy = os.path.join(self.path, entry.path)
            if entry.kind == "directory":
                os.mkdir(copy)
            elif entry.kind == "link":
                _link(entry, copy)
            elif isinstance(entry, Converted):
                with open(copy, "wb") as file:
                    file.write(with_line_feeds(source))
            else:
                shutil.copy(source, copy)
        # The copy has only the files to ship, and the user's patterns must not exclude the calls.
        with open(os.path.join(self.path, ".gpulayerignore"), "w") as ignore:
            ignore.write("!*\n")
        package = os.path.dirname(pickler().__file__ or "")
        caches = shutil.ignore_patterns("__pycache__")
        shutil.copytree(package, f"{self._own}/cloudpickle", ignore=caches, copy_function=shutil.copy)
        with open(f"{self._own}/call.py", "wb") as runner:
            runner.write((files("gpulayer.runners") / "call.py").read_bytes())

    def put(self, function: bytes, tasks: Sequence[bytes]) -> None:
        """Replace the calls by a pickled function, and each task's pickled arguments."""
        with open(f"{self._own}/calls", "wb") as calls, open(f"{self._own}/offsets", "wb") as offsets:
            calls.writelines([function, *tasks])
            offsets.writelines(struct.pack(">Q", each) for each in accumulate(map(len, tasks), initial=len(function)))

    def fetch(self, job: Job, index: int) -> Outcome:
        """Return what a task that has ended wrote. Raises GpulayerError if the file cannot be copied."""
        with tempfile.TemporaryDirectory(prefix="gpulayer-result-") as directory:
            job.copy_from(f"{_DIRECTORY}/result", directory, replica=index)
            with open(f"{directory}/result", "rb") as file:
                kind, content, text = pickle.load(file)
        return _outcome(f"{job.name}.{index}", kind, content, text)

    def close(self) -> None:
        self._directory.cleanup()


def _link(entry: BundleEntry, path: str) -> None:
    try:
        os.symlink(entry.target, path)
    except OSError as error:
        hint = "list it in .gpulayerignore; Windows allows links in its Developer Mode"
        raise refusal(f"cannot copy the link {entry.path}: {error.strerror}", hint) from error


def _outcome(task: str, kind: str, content: bytes, text: str) -> Outcome:
    values: Sequence[Any] = ()
    error: BaseException
    last_line = text.strip().rpartition("\n")[2][:300]
    if kind == "version":
        hint = f"set python= to a Python {_VERSION} on the nodes, or use an image that has one"
        message = f"{task} runs {text}, but this program runs Python {_VERSION}, and pickled code needs the same"
        return Outcome((), InvalidRequest(message, hint=hint, field="python"))
    if kind == "load":
        hint = "ship your modules with bundle='.', and install packages with setup= or select them with python="
        error = GpulayerError(f"{task} cannot load the call: {last_line}", hint=hint)
    elif kind == "dump":
        error = GpulayerError(f"{task} cannot send its result or exception: {last_line}", hint="return plain data")
    else:
        try:
            if kind == "returned":
                return Outcome(pickle.loads(content))
            values, error = pickle.loads(content)
        except Exception as problem:  # noqa: BLE001
            what = f"raised {last_line}, which" if text else "returned a value that"
            error = GpulayerError(f"{task} {what} cannot be loaded here: {problem!r}", hint="return plain data")
    error.__cause__ = RemoteTraceback(f"in {task}:\n{text}") if text else None
    return Outcome(values, error)
