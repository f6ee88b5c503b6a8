"""Keep a demo cluster running in a background process until `gpulayer demo --stop` or SIGTERM.

Each user has one directory for it, which that process locks. If it is killed, the next `--keep` or `--stop` gets
the lock and removes the processes and files that are left.
"""

import fcntl
import os
import shlex
import shutil
import signal
import stat
import sys
import tempfile
import time
from contextlib import suppress
from functools import partial
from pathlib import Path

from gpulayer.cli.errors import guarded
from gpulayer.cli.page_relay import LINK_SECONDS, PageRelay
from gpulayer.cli.render import make_stdout_private, print_now
from gpulayer.model.errors import Refused
from gpulayer.model.units import format_duration
from gpulayer.optional.demo.cluster import Cluster, kill_processes, removed_afterwards, sigterm_as_interrupt, wait_for
from gpulayer.optional.demo.sample_jobs import CONFIG, submit_sample_jobs
from gpulayer.optional.demo.service import Traffic

REQUESTS_PER_SECOND = 10
_PID_NAME = "keeper.pid"


def start() -> int:
    """Fork the background process, and return once its cluster runs. If it fails, return its exit code."""
    directory = _directory()
    if not _lock_and_clear(directory):
        raise Refused(
            f"a demo cluster is already running in {directory}",
            hint=f"open its page with {_ui_command(directory)}, or end it with gpulayer demo --stop",
        )
    is_ready, ready_fd = os.pipe()
    if (pid := os.fork()) == 0:
        try:
            os.close(is_ready)
            os.setsid()
            os._exit(guarded(["demo", "--keep"], partial(_keep, directory, ready_fd)))
        finally:
            os._exit(1)
    os.close(ready_fd)
    try:
        with sigterm_as_interrupt():
            if os.read(is_ready, 1):
                return 0
    except KeyboardInterrupt:
        os.kill(pid, signal.SIGTERM)
        os.waitpid(pid, 0)
        raise
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    return code if code >= 0 else 128 - code


def stop() -> int:
    directory = _directory()
    if not os.path.lexists(directory):
        print_now(f"no demo cluster is running in {directory}")
        return 0
    signalled: set[int] = set()

    def has_ended() -> bool:
        if _lock_and_clear(directory):
            return True
        # The file exists only while that process holds the lock, so the pid is not stale.
        with suppress(FileNotFoundError, ProcessLookupError, ValueError):
            if (pid := int((directory / _PID_NAME).read_text())) not in signalled:
                signalled.add(pid)
                os.kill(pid, signal.SIGTERM)
        return False

    wait_for(has_ended, "the demo cluster to end")
    directory.rmdir()
    print_now("the demo cluster has ended, and its files are removed")
    return 0


def _keep(directory: Path, ready_fd: int) -> int:
    os.chdir("/")
    with sigterm_as_interrupt(), removed_afterwards(directory):
        (directory / _PID_NAME).write_text(str(os.getpid()))
        with Cluster(directory, time.monotonic(), CONFIG) as cluster:
            url = submit_sample_jobs(cluster)
            relay = PageRelay(cluster.nodes[0].client)
            _print_instructions(cluster, relay, url)
            _close_terminal()
            os.write(ready_fd, b"\n")
            with Traffic(url, REQUESTS_PER_SECOND):
                relay.serve_forever()
    return 0


def _print_instructions(cluster: Cluster, relay: PageRelay, url: str) -> None:
    make_stdout_private()
    print_now(
        "",
        f"The demo cluster keeps running (pid {os.getpid()}). This link to its page works once, within "
        f"{format_duration(LINK_SECONDS)}:",
        "",
        f"  {relay.link()}",
        "",
        f"another link:  {_ui_command(cluster.directory)}",
        f"for commands:  export GPULAYER_DATA_DIR={shlex.quote(str(cluster.nodes[0].data_dir))}",
        f"the service:   curl {url}",
        "to end it:     gpulayer demo --stop",
    )


def _close_terminal() -> None:
    """Release the standard descriptors, so that a pipe from this command ends when the command returns."""
    sys.stderr.flush()
    null = os.open(os.devnull, os.O_RDWR)
    for descriptor in range(3):
        os.dup2(null, descriptor)
    os.close(null)


def _directory() -> Path:
    return Path(tempfile.gettempdir()).resolve() / f"gpulayer-kept-demo-{os.getuid()}"


def _ui_command(directory: Path) -> str:
    return f"gpulayer ui --data-dir {shlex.quote(str(directory / 'n1'))}"


def _lock_and_clear(directory: Path) -> bool:
    """Create, lock and empty the directory. Return False if a running demo has it.

    The lock lasts until this process and its forks have exited.
    """
    with suppress(FileExistsError):
        directory.mkdir(mode=0o700)
    try:
        found = directory.lstat()
        # The name is predictable, so another user could have prepared it.
        if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.getuid() or found.st_mode & 0o077:
            raise Refused(
                f"{directory} is not a private directory of this user", hint="remove it, or set TMPDIR to another path"
            )
        descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    except FileNotFoundError:
        return False  # an ending demo has just removed it
    with suppress(BlockingIOError, FileNotFoundError):
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        if os.path.samestat(os.fstat(descriptor), directory.lstat()):
            (directory / _PID_NAME).unlink(missing_ok=True)
            kill_processes(directory)
            for entry in directory.iterdir():
                shutil.rmtree(entry) if entry.is_dir() and not entry.is_symlink() else entry.unlink()
            return True
    os.close(descriptor)
    return False
