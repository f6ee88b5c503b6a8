"""Validate attempt.json and the fields of the daemon's requests.

Unknown keys come from a newer daemon, and are ignored.
"""

import json
import os
import signal
from typing import Any, NamedTuple, TypeAlias

from gpulayer.shim import device_filter, launch, limits, terminal
from gpulayer.shim.account import parse_account
from gpulayer.shim.containers import Container
from gpulayer.shim.device_filter import DeviceRange
from gpulayer.shim.limits import Group
from gpulayer.shim.saves import SaveRules
from gpulayer.shim.streams import WantedStreams

Json: TypeAlias = dict[str, Any]

NOTE_BYTES_MAX = 1024
# The names are those of one replica's few device locks.
NAMES_MAX = 64
_FIELDS_OF_A_SHELL = {"umask": int, "open_files": int, "new_directory": str}


class BadAttempt(Exception):
    """attempt.json is missing or invalid."""


class BadRequest(Exception):
    """A request field is missing or invalid."""


class Attempt(NamedTuple):
    """The contents of attempt.json."""

    identity: Json
    log_max_bytes: int
    log_keep: int
    timeout_seconds: float | None
    stop_signal: int
    stop_grace_seconds: float
    cgroup: str | None
    nofile: tuple[int, int] | None
    limits: tuple[Group, ...]
    denied_devices: tuple[DeviceRange, ...]
    has_private_shm: bool
    stops_top_first: bool
    work_mount: tuple[str, ...]
    save: SaveRules | None
    policy_limit_mib: int | None


class PreStopCommand(NamedTuple):
    command: launch.Command
    timeout_seconds: float


class WantedTerminal(NamedTuple):
    unattended_seconds_max: float | None


def read_attempt(directory_fd: int, directory: str) -> Attempt:
    try:
        fd = os.open("attempt.json", os.O_RDONLY | os.O_CLOEXEC, dir_fd=directory_fd)
        with open(fd, "rb", buffering=0) as file:
            return parse_attempt(file.read())
    except (OSError, BadAttempt) as error:
        raise BadAttempt(f"cannot use {directory}/attempt.json: {error}") from error


def parse_attempt(content: bytes) -> Attempt:
    try:
        return _attempt(json.loads(content))
    except (ValueError, ArithmeticError, TypeError, LookupError, RecursionError, BadRequest) as error:
        raise BadAttempt(f"{type(error).__name__}: {error}") from error


def _attempt(content: Json) -> Attempt:
    log = content["log"]
    nofile = content.get("nofile")
    timeout = content.get("timeout_seconds")
    identity_keys = ("job_id", "job_name", "replica", "attempt", "node_id")
    return Attempt(
        identity={key: content.get(key) for key in identity_keys},
        log_max_bytes=int(log["max_bytes"]),
        log_keep=int(log["keep"]),
        timeout_seconds=None if timeout is None else float(timeout),
        stop_signal=signal_number(content.get("stop_signal", "TERM")),
        stop_grace_seconds=seconds(content, "stop_grace_seconds", 10.0),
        cgroup=content.get("cgroup"),
        nofile=None if nofile is None else (int(nofile[0]), int(nofile[1])),
        limits=limits.parse(content.get("limits", ())),
        denied_devices=device_filter.parse(content.get("denied_devices", ())),
        has_private_shm=content.get("private_shm") is True,
        stops_top_first=content.get("stop_target") == "top",
        work_mount=tuple(map(str, content.get("work_mount", ()))),
        save=_save_rules(field(content, "save", dict)) if "save" in content else None,
        policy_limit_mib=content.get("policy_limit_mib"),
    )


def _save_rules(content: Json) -> SaveRules:
    return SaveRules(
        directory=field(content, "directory", str),
        seconds_max=seconds(content, "seconds_max", 0.0),
        overtime_seconds=seconds(content, "overtime_seconds", 0.0),
        pause_seconds=seconds(content, "pause_seconds", 0.0),
        follows_first_rank=content.get("follows_first_rank") is True,
    )


def command(request: Json) -> launch.Command:
    argv = field(request, "argv", list)
    env = field(request, "env", dict)
    cwd = field(request, "cwd", str)
    if not argv or not all(isinstance(word, str) and "\0" not in word for word in argv):
        raise BadRequest("argv must be a list of one or more strings without NUL")
    for key, value in env.items():
        if not key or "=" in key or "\0" in key or not isinstance(value, str) or "\0" in value:
            raise BadRequest(f"env: {key!r} must be a valid variable name with a string value without NUL")
    if not cwd.startswith("/") or "\0" in cwd:
        raise BadRequest("cwd must be an absolute path")
    try:
        account = parse_account(request.get("account"))
    except ValueError as error:
        raise BadRequest(str(error)) from None
    env_file = field(request, "env_file", str) if "env_file" in request else None
    shared = tuple(map(str, field(request, "shared", list))) if "shared" in request else ()
    sandbox = field(request, "sandbox", str) if account else ""
    of_shell = {key: field(request, key, kind) for key, kind in _FIELDS_OF_A_SHELL.items() if key in request}
    return launch.Command(argv, env, cwd, env_file, account, sandbox, shared, is_from_shell=bool(of_shell), **of_shell)


def container(request: Json) -> Container | None:
    """Return the container that the command of a start request creates."""
    if request.get("container") is None:
        return None
    return Container(field(request, "container", str), has_init=request.get("has_init") is True)


def pre_stop(request: Json) -> PreStopCommand | None:
    """Return the pre-stop command of a start request. It has the run's environment and directory."""
    if request.get("pre_stop") is None:
        return None
    inside = field(request, "exec_argv", list) if "exec_argv" in request else []
    shell = command({**request, "argv": [*inside, "/bin/sh", "-c", field(request, "pre_stop", str)]})
    return PreStopCommand(shell._replace(env_file=None), seconds(request, "pre_stop_timeout_seconds"))


def wanted_terminal(request: Json, attempt: Attempt) -> WantedTerminal | None:
    """Return the terminal of a start request. In a gang, only the first rank needs a client."""
    if request.get("terminal") is not True:
        return None
    limit = seconds(request, "unattended_seconds_max", terminal.UNATTENDED_SECONDS_MAX)
    return WantedTerminal(None if attempt.identity["replica"] else limit)


def wanted_streams(request: Json, sandbox: str) -> WantedStreams | None:
    if request.get("streams") is None:
        return None
    streams = field(request, "streams", dict)
    stdin, stdout, stderr = (field(streams, name, str) for name in ("stdin", "stdout", "stderr"))
    return WantedStreams(stdin, stdout, stderr, *terminal_size(streams), sandbox)


def terminal_size(request: Json) -> tuple[int, int]:
    rows = field(request, "rows", int)
    columns = field(request, "columns", int)
    if not (0 <= rows < 2**16 and 0 <= columns < 2**16):
        raise BadRequest("rows and columns must be between 0 and 65535")
    return rows, columns


def field(request: Json, key: str, kind: type[Any]) -> Any:
    value = request.get(key)
    if not isinstance(value, kind) or isinstance(value, bool):
        raise BadRequest(f"{key} is required and must be of type {kind.__name__}")
    return value


def seconds(request: Json, key: str, default: float | None = None) -> float:
    value = request.get(key, default)
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value < 1e9:
        raise BadRequest(f"{key} must be a number of seconds, not {value!r:.50}")
    return float(value)


def daemon_note(request: Json) -> Json | None:
    """Return the opaque object that the daemon stores in the run's marker."""
    note = request.get("note")
    if note is not None and (not isinstance(note, dict) or len(json.dumps(note)) > NOTE_BYTES_MAX):
        raise BadRequest(f"note must be an object of at most {NOTE_BYTES_MAX} bytes")
    return note


def names(request: Json) -> list[str]:
    names = field(request, "names", list)
    if not all(isinstance(name, str) for name in names) or len(set(names)) != len(names) or len(names) > NAMES_MAX:
        raise BadRequest(f"names must be a list of at most {NAMES_MAX} distinct strings")
    return list(names)


def signal_number(name: object) -> int:
    """Parse a signal given as 15, "15", "TERM" or "SIGTERM"."""
    if isinstance(name, str) and not (name.isascii() and name.isdecimal()):
        full_name = name.upper() if name.upper().startswith("SIG") else f"SIG{name.upper()}"
        known = getattr(signal, full_name, None)
        if isinstance(known, signal.Signals):
            return int(known)
    elif isinstance(name, int | str) and len(str(name)) < 9 and 0 < int(name) < signal.NSIG:
        return int(name)
    raise BadRequest(f"{name!r:.50} is not a signal")
