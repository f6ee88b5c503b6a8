"""Give each run of a job with an account an empty /dev/shm of its own.

logind's RemoveIPC deletes a user's files in the host's /dev/shm at logout, which crashes a starting NCCL. And a killed
server leaves gigabytes there. The mount is in a mount namespace of the shim, which the run inherits and sessions enter.
"""

import errno
import functools
import os

from gpulayer.shim import mounts, tree

PATH = "/dev/shm"


def renew() -> None:
    """Replace this process's /dev/shm. The previous one is freed when its last user exits. Raises OSError."""
    host_device, size_bytes = _leave_the_host()
    if os.stat(PATH).st_dev != host_device:
        mounts.unmount(PATH)
    mounts.mount_shared_memory(PATH, size_bytes)


def enter(shim_pid: int) -> None:
    """Enter a shim's mount namespace. The process must have one thread. Raises OSError."""
    directory = os.open(f"/proc/{shim_pid}", os.O_RDONLY | os.O_DIRECTORY)
    try:
        # If the shim has died, its pid may now be that of a user's process, whose mounts root must not trust.
        if b"\nUid:\t0\t0\t0\t0\n" not in tree.read(f"/proc/self/fd/{directory}/status"):
            raise OSError(errno.ESRCH, "the replica's shim has exited")
        mounts.enter_mounts(f"/proc/self/fd/{directory}/ns/mnt")
    finally:
        os.close(directory)


@functools.cache
def _leave_the_host() -> tuple[int, int]:
    """Unshare the mounts once, and return the device number and the size of the host's /dev/shm."""
    mounts.unshare_mounts()
    found = os.statvfs(PATH)
    return os.stat(PATH).st_dev, found.f_blocks * found.f_frsize
