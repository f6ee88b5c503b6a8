"""Change the mounts of the calling thread. Every function raises OSError."""

import ctypes
import os

_CLONE_NEWNS = 0x20000
_MS_NOSUID_NODEV = 0x6
_MNT_DETACH = 2
_MS_NOSUID_NODEV_NOEXEC = 0xE
_MS_BIND = 0x1000
_MS_REC = 0x4000
_MS_SLAVE = 0x80000
_LIBC = ctypes.CDLL(None, use_errno=True)


def unshare_mounts() -> None:
    """Give the calling thread its own mounts. The host's later mounts, such as automounted homes, still appear."""
    check(_LIBC.unshare(_CLONE_NEWNS), "unshare")
    _mount("none", "/", _MS_REC | _MS_SLAVE)


def enter_mounts(namespace: str) -> None:
    fd = os.open(namespace, os.O_RDONLY)
    try:
        check(_LIBC.setns(fd, _CLONE_NEWNS), "setns")
    finally:
        os.close(fd)


def cover(directory: str) -> None:
    """Hide a directory under an empty one that only root can change."""
    _mount("tmpfs", directory, _MS_NOSUID_NODEV_NOEXEC, b"tmpfs", b"mode=755,size=64k")


def mount_shared_memory(directory: str, size_bytes: int) -> None:
    _mount("tmpfs", directory, _MS_NOSUID_NODEV, b"tmpfs", b"mode=1777,size=%d" % size_bytes)


def unmount(directory: str) -> None:
    check(_LIBC.umount2(os.fsencode(directory), _MNT_DETACH), "umount")


def bind(source: str, target: str) -> None:
    _mount(source, target, _MS_BIND)


def _mount(source: str, target: str, flags: int, kind: bytes | None = None, options: bytes | None = None) -> None:
    check(_LIBC.mount(os.fsencode(source), os.fsencode(target), kind, ctypes.c_ulong(flags), options), "mount")


def check(result: int, call: str) -> None:
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, f"{call}: {os.strerror(number)}")
