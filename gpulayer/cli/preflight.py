"""Warn before a submit about likely mistakes in the command, and about files and programs that only this shell has.

The warnings go to stderr, and nothing is refused. For a remote daemon, only the command itself is checked.
"""

from __future__ import annotations

import fcntl
import os
import stat
import termios
from collections.abc import Iterator

from gpulayer.cli.render import clean, note
from gpulayer.client.bundle_source import script_source
from gpulayer.client.sync import Client
from gpulayer.core.replica import command_lint
from gpulayer.core.replica.shell_line import read
from gpulayer.model.errors import GpulayerError
from gpulayer.model.job import JobSpec


def warn_before_submit(spec: JobSpec, client: Client) -> None:
    """Print one note for each likely mistake."""
    said = [str(trap) for trap in command_lint.at_submit(spec)]
    if client.is_local:
        said += _files_here(spec)
        said += _programs_here(spec, client)
    if _has_waiting_input():
        said.append("standard input is not passed to the job; use sh -c '…', or a file that the node can read")
    if suggestion := command_lint.missing_check(spec):
        said.append(str(suggestion))
    for text in said:
        note(f"note: {clean(text)}")


def _has_waiting_input() -> bool:
    """Return whether standard input is a pipe or an unread file with data, as for a here-document. Consumes nothing."""
    try:
        found = os.fstat(0)
        if stat.S_ISREG(found.st_mode):
            # A partly read file is the input of a surrounding loop or script.
            return found.st_size > 0 and os.lseek(0, 0, os.SEEK_CUR) == 0
        return stat.S_ISFIFO(found.st_mode) and any(fcntl.ioctl(0, termios.FIONREAD, bytes(4)))
    except OSError:
        return False


def _files_here(spec: JobSpec) -> list[str]:
    """Warn if an argument is a file in the current directory, but the job runs elsewhere."""
    if spec.workdir is not None and os.path.realpath(spec.workdir) == os.path.realpath(os.curdir):
        return []
    if spec.bundle is not None:
        return []
    shipped = script_source(spec.argv) if spec.workdir is None else None
    for path in command_lint.paths(spec.argv):
        if not os.path.isfile(path) or (shipped is not None and os.path.normpath(path) == shipped.script):
            continue
        if spec.workdir is None:
            return [f"{path} is in this directory, but the job runs in its own sandbox; add --bundle . or --workdir ."]
        if not os.path.exists(os.path.join(spec.workdir, path)):
            return [f"{path} is in this directory, but the job runs in {spec.workdir}; add --workdir ."]
    return []


# These are in every PATH, so programs in them need no check.
_EVERYWHERE = ("/usr/local/bin", "/usr/bin", "/bin", "/usr/sbin", "/sbin")


def _programs_here(spec: JobSpec, client: Client) -> Iterator[str]:
    """Warn about programs that this shell finds and the job does not, typically in an activated environment."""
    found = {name: _which(name, os.environ.get("PATH", "")) for name in _looked_up(spec)}
    here = {name: path for name, path in found.items() if path and os.path.dirname(path) not in _EVERYWHERE}
    if not here:
        return
    path_of_job = dict(spec.env).get("PATH")
    whose = "the PATH from --env"
    if path_of_job is None:
        path_of_job, whose = _path_of_daemon(client), "the daemon's PATH"
    for name, path in here.items():
        there = _which(name, path_of_job) if path_of_job is not None else None
        instead = f"use {path}, or add --env PATH"
        if path_of_job is not None and there is None:
            yield f"{name} is {path} here, but the job uses {whose} and will not find it; {instead}"
        elif _is_of_an_environment(path) and (there is None or not _is_same(path, there)):
            other = there or "another one"
            yield f"{name} is {path} here, but the job uses {whose} and finds {other}; {instead}"


def _looked_up(spec: JobSpec) -> list[str]:
    """Return the program names that are looked up in PATH, or none if the command changes PATH itself."""
    line = read(spec.argv)
    changes = any(word.startswith("PATH=") or word.endswith("activate") for word in line.words)
    names = [spec.argv[0], *(step.words[0] for step in line.steps if step.words)]
    return [] if changes else list(dict.fromkeys(name for name in names if "/" not in name))


def _path_of_daemon(client: Client) -> str | None:
    """Return the daemon's PATH, or None if it belongs to another user."""
    try:
        pid = client.daemon_pid()
        with open(f"/proc/{pid}/environ", "rb") as file:
            variables = file.read().split(b"\0")
    except (OSError, GpulayerError):
        return None
    found = [variable for variable in variables if variable.startswith(b"PATH=")]
    return os.fsdecode(found[0].removeprefix(b"PATH=")) if found else None


def _which(name: str, path: str) -> str | None:
    # shutil.which would take 8 ms to import.
    for directory in path.split(os.pathsep):
        candidate = os.path.join(directory or os.curdir, name)
        if os.path.isfile(candidate) and os.access(candidate, os.X_OK):
            return os.path.abspath(candidate)
    return None


def _is_same(one: str, other: str) -> bool:
    """Compare two programs by their real directories, because /bin may be /usr/bin.

    The programs' own links are not followed: an environment's python links to the interpreter that created it.
    """
    return os.path.realpath(os.path.dirname(one)) == os.path.realpath(os.path.dirname(other))


def _is_of_an_environment(path: str) -> bool:
    root = os.path.dirname(os.path.dirname(path))
    return os.path.exists(os.path.join(root, "pyvenv.cfg")) or os.path.isdir(os.path.join(root, "conda-meta"))
