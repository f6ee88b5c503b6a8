"""Write the files of a run to disk. The shim records a success only afterwards, so a power cut cannot empty them."""

import _thread
import ctypes
import errno
import os
import stat
import time

# One write of gigabytes would make every other sync on that disk wait, and the Raft log is among them.
STEP_BYTES = 8 * 2**20
# A smaller file, or end of a file, is not worth a step of its own.
STEP_BYTES_MIN = 2**20
# Each fsync waits for the disk. One syncfs replaces any number of them, but also waits for other jobs' data.
FSYNCS_MAX = 64
# After this long, the daemon gives the run's GPUs to the next job. That costs a commit.
SLOW_SECONDS = 0.25
# In a sandbox, for $GPULAYER_RESULT.
RESULT_DIRECTORY = "result"

_CLOCK_REALTIME_COARSE = 5
_WAIT_WRITE_WAIT = 7
_WRITE_ERRORS = (errno.EIO, errno.ENOSPC, errno.EDQUOT)
_FLAGS = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
_LIBC = ctypes.CDLL(None, use_errno=True)
_sync_file_range = _LIBC.sync_file_range
_syncfs = _LIBC.syncfs
_sync_file_range.argtypes = (ctypes.c_int, ctypes.c_int64, ctypes.c_int64, ctypes.c_uint)


def file_clock_ns() -> int:
    """Return a time that is not after that of any later change to a file."""
    return time.clock_gettime_ns(_CLOCK_REALTIME_COARSE)


def sync_tree(path: str | os.PathLike[str], since_ns: int = 0) -> None:
    """Sync what has changed below a directory, except virtual environments. Raises OSError if the disk fails."""
    try:
        top = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    except FileNotFoundError, NotADirectoryError, PermissionError:
        return  # the job has removed or closed it
    changed: list[int] = []
    try:
        _collect_changes(top, since_ns, changed)
        if len(changed) > FSYNCS_MAX:
            if _syncfs(top) < 0:
                _sync_each_file(top)
        else:
            for fd in changed:
                os.fsync(fd)
    except (OSError, RecursionError) as error:
        if isinstance(error, OSError) and error.errno in _WRITE_ERRORS:
            raise
        _check(_syncfs(top))  # this also reaches what is unreadable or too deep
    finally:
        for fd in (top, *changed):
            os.close(fd)


def _collect_changes(directory: int, since_ns: int, changed: list[int]) -> None:
    """Write large files in steps. Add descriptors of what has changed to `changed`, until it exceeds FSYNCS_MAX."""
    own = os.fstat(directory)
    for name in os.listdir(directory):
        found = os.lstat(name, dir_fd=directory)
        is_changed_file = stat.S_ISREG(found.st_mode) and found.st_ctime_ns >= since_ns
        is_subdirectory = stat.S_ISDIR(found.st_mode) and found.st_dev == own.st_dev
        if not is_changed_file and not is_subdirectory:
            continue
        if is_changed_file and found.st_size <= STEP_BYTES_MIN and len(changed) > FSYNCS_MAX:
            continue
        fd = os.open(name, _FLAGS, dir_fd=directory)
        try:
            if is_changed_file:
                _write_in_steps(fd, found)
                _keep_open(fd, changed)
            elif not os.access("pyvenv.cfg", os.F_OK, dir_fd=fd):
                _collect_changes(fd, since_ns, changed)
        finally:
            os.close(fd)
    if own.st_ctime_ns >= since_ns:
        _keep_open(directory, changed)


def _sync_each_file(top: int) -> None:
    """Find out whether an error of the file system concerns this tree, or only another job's files."""
    for _, _, names, directory in os.fwalk(dir_fd=top):
        for name in names:
            if stat.S_ISREG(os.lstat(name, dir_fd=directory).st_mode):
                with open(os.open(name, _FLAGS, dir_fd=directory), "rb", buffering=0) as file:
                    os.fsync(file)
        os.fsync(directory)


def _keep_open(fd: int, changed: list[int]) -> None:
    if len(changed) <= FSYNCS_MAX:
        changed.append(os.dup(fd))


def _write_in_steps(fd: int, found: os.stat_result) -> None:
    stored_bytes = min(found.st_size, found.st_blocks * 512)  # a sparse file may have any size
    for offset in range(0, stored_bytes - STEP_BYTES_MIN, STEP_BYTES):
        _check(_sync_file_range(fd, offset, STEP_BYTES, _WAIT_WRITE_WAIT))


def _check(result: int) -> None:
    if result < 0 and (number := ctypes.get_errno()) in _WRITE_ERRORS:
        raise OSError(number, os.strerror(number))


class Sync:
    """Syncs a sandbox in a thread, so that the shim keeps responding. `done_fd` becomes readable at the end."""

    def __init__(self, sandbox: str, since_ns: int) -> None:
        self.error = ""
        self.slow_at: float | None = time.monotonic() + SLOW_SECONDS
        self.done_fd, write_fd = os.pipe2(os.O_CLOEXEC)
        try:
            _thread.start_new_thread(self._run, (sandbox, since_ns, write_fd))
        except RuntimeError:  # the host has no thread left
            self._run(sandbox, since_ns, write_fd)

    def _run(self, sandbox: str, since_ns: int, write_fd: int) -> None:
        try:
            sync_tree(f"{sandbox}/work", since_ns)
            sync_tree(f"{sandbox}/logs", since_ns)
            sync_tree(f"{sandbox}/{RESULT_DIRECTORY}", since_ns)
        except OSError as error:
            self.error = str(error.strerror)
        finally:
            os.close(write_fd)
