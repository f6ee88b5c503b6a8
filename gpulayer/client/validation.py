"""Read the Python arguments of a request, including those that name files on the client's machine."""

import os
import posixpath
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from gpulayer.client.check import definition_of
from gpulayer.client.transfers.bundle_source import PENDING_DIGEST, BundleSource, script_in
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.jobs.options import Kind, Option
from gpulayer.model.trees.weights import checked_weights
from gpulayer.system.files import is_rooted, with_slashes
from gpulayer.system.host import IS_WINDOWS
from gpulayer.wire.options.arguments import quoting_hint, wrong
from gpulayer.wire.options.table import kind_of
lazy from gpulayer.files.weights.weight_scan import means_job_path, reference_of
lazy from gpulayer.model.trees.job_paths import parse_job_path


def arguments_of(command: Any) -> tuple[str, ...]:
    """Return a command's arguments as strings. Paths are accepted."""
    if isinstance(command, str | bytes | os.PathLike | Mapping) or not isinstance(command, Iterable):
        raise wrong(
            "command",
            command,
            "a list of arguments",
            'use a list such as ["python", "serve.py"], or ["sh", "-c", "…"] to run it in a shell',
        )
    return tuple(path(f"command[{place}]", argument, "a string") for place, argument in enumerate(command))


def path(key: str, value: Any, what: str = "a path") -> str:
    found = os.fspath(value) if isinstance(value, str | os.PathLike) else None
    if not isinstance(found, str):
        raise wrong(key, value, what, quoting_hint(value))
    return found


def _weights(key: str, value: Any) -> tuple[str, ...]:
    if value == ():
        return ()
    several = value if isinstance(value, Iterable) and not isinstance(value, str | bytes | Mapping) else [value]
    return checked_weights([_weight_reference(key, each) for each in several])


def _weight_reference(key: str, value: Any) -> str:
    text = path(key, value)
    return parse_job_path(text).reference if isinstance(value, str) and means_job_path(text) else reference_of(text)


def _with_script_for_linux(argv: tuple[str, ...]) -> tuple[str, ...]:
    r"""Spell the script that will be shipped with slashes, because a shell on Windows completes it to .\train.py."""
    if not IS_WINDOWS:
        return argv
    script = script_in([with_slashes(each) for each in argv])
    if script is None or is_rooted(script) or not os.path.isfile(script):
        return argv
    return tuple(script if with_slashes(each) == script else each for each in argv)


def _absolute(workdir: str | os.PathLike[str]) -> str:
    given = path("workdir", workdir)
    if not given:
        raise InvalidRequest("workdir: the path is empty", hint="omit it to use the replica's sandbox")
    if not IS_WINDOWS:
        return os.path.abspath(os.path.expanduser(given))
    if not with_slashes(given).startswith("/"):
        hint = "use the nodes' absolute path, such as /shared/project, or ship the directory as a bundle"
        raise InvalidRequest(f"workdir: {given} is a path of this machine, not of a Linux node", hint=hint)
    return posixpath.normpath(with_slashes(given))


def bundle_source(directory: str | os.PathLike[str]) -> BundleSource:
    given = path("bundle", directory)
    if not given or "\0" in given:
        raise InvalidRequest("bundle: the path is empty or contains a NUL byte", hint="use . for the current directory")
    return BundleSource(os.path.abspath(os.path.expanduser(given)))


def _pending_bundle(key: str, value: Any) -> str:
    bundle_source(value)
    return PENDING_DIGEST


# The kinds that only a client can read.
_READERS: Mapping[Kind, Callable[[str, Any], Any]] = {
    "command": lambda _, value: _with_script_for_linux(arguments_of(value)),
    "directory": lambda _, value: _absolute(value),
    "bundle": _pending_bundle,
    "weights": _weights,
    "check": lambda _, value: definition_of(value),
}


def read_argument(option: Option, key: str, value: Any) -> Any:
    """Return an argument as the model stores it. The model validates choices and bounds."""
    read = _READERS.get(option.kind, kind_of(option).from_python)
    return read(key, value)
