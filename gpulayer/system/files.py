"""Open, lock and name files in the same way on every system."""

import errno
import os
import re
import stat
import sys
from contextlib import suppress
lazy import unicodedata

from gpulayer.system.host import IS_WINDOWS

if sys.platform == "win32":
    lazy import msvcrt

    O_NOFOLLOW = O_NONBLOCK = 0
    O_BINARY = os.O_BINARY
else:
    import fcntl

    O_NOFOLLOW = os.O_NOFOLLOW
    O_NONBLOCK = os.O_NONBLOCK
    O_BINARY = 0

# The Finder leaves this file in every directory that it has shown.
LITTER = (".DS_Store",) if sys.platform == "darwin" else ()
# On Windows, Python turns 0o700 into an access list that OpenSSH rejects, and that stays on files which move out of the
# directory. Any other mode inherits the parent's list, which in a user's profile is private.
PRIVATE_DIRECTORY_MODE = 0o777 if IS_WINDOWS else 0o700

_DEVICES_OF_WINDOWS = r"(?i)(CON|PRN|AUX|NUL|CONIN\$|CONOUT\$|(COM|LPT)[0-9¹²³]) *(\..*)?"


def with_slashes(path: str) -> str:
    """Spell a local path as Linux would. Except on Windows, a backslash is part of a name."""
    return path.replace("\\", "/") if IS_WINDOWS else path


def as_in_git(directory: str, name: str) -> str:
    """Return a name as Git records it. macOS may list é as e and an accent, and open the file by either spelling."""
    if sys.platform == "darwin" and not name.isascii():
        composed = unicodedata.normalize("NFC", name)
        with suppress(OSError):
            if os.lstat(os.path.join(directory, composed)).st_ino == os.lstat(os.path.join(directory, name)).st_ino:
                return composed
    return name


def is_rooted(path: str) -> bool:
    """Return whether a path starts at a root or on a drive, and not at the current directory."""
    return with_slashes(path).startswith("/") or bool(os.path.splitdrive(path)[0])


def why_unstorable(name: str) -> str | None:
    """Return why no file here can have this name. Windows would take such a name for a path, a stream or a device."""
    if not IS_WINDOWS:
        return None
    if found := re.search(r'[\\:*?"<>|\x00-\x1f]', name):
        return f"Windows does not allow {found[0]!r} in a name"
    if name.endswith((".", " ")):
        return "Windows drops a dot or a space at the end of a name"
    return "Windows reserves that name for a device" if re.fullmatch(_DEVICES_OF_WINDOWS, name, re.DOTALL) else None


def is_link(found: os.stat_result) -> bool:
    """Return whether `lstat` has found a link. A junction of Windows is one, although it has a directory's mode."""
    if sys.platform == "win32" and found.st_reparse_tag == stat.IO_REPARSE_TAG_MOUNT_POINT:
        return True
    return stat.S_ISLNK(found.st_mode)


def looks_executable(path: str) -> bool:
    """Return whether Linux could execute a file, for Windows, which has no executable bit."""
    with open(path, "rb") as file:
        return file.read(4).startswith((b"#!", b"\x7fELF"))


def mode_on_linux(path: str, found: os.stat_result) -> int:
    """Return the permissions for a copy of a local file or directory."""
    if not IS_WINDOWS:
        return stat.S_IMODE(found.st_mode)
    return 0o644 if stat.S_ISREG(found.st_mode) and not looks_executable(path) else 0o755


def mode_here(mode: int) -> int:
    """Return the permissions for a local copy. Windows can neither replace nor remove a read-only file."""
    return 0o777 if IS_WINDOWS else mode & 0o777


def changed_at_utc(found: os.stat_result) -> float:
    """Return when a file last changed. On Windows, st_ctime is the time of its creation."""
    return max(found.st_ctime, found.st_mtime) if IS_WINDOWS else found.st_ctime


def is_private(found: os.stat_result) -> bool:
    """Return whether only this user has access. Windows shows no owner or mode; there the directory protects a file."""
    if sys.platform == "win32":
        return True
    return not stat.S_IMODE(found.st_mode) & 0o077 and found.st_uid == os.geteuid()


def is_writable(directory: str) -> bool:
    return os.access(directory, os.W_OK | os.X_OK, effective_ids=not IS_WINDOWS)


def set_mode(fd: int, mode: int) -> None:
    if sys.platform != "win32":
        os.fchmod(fd, mode)


def lock(fd: int) -> None:
    """Lock a file until it is closed. Raises BlockingIOError if it is locked already. This may move the offset."""
    if sys.platform == "win32":
        os.lseek(fd, 0, os.SEEK_SET)
        try:
            msvcrt.locking(fd, msvcrt.LK_NBLCK, 1)
        except PermissionError:
            raise BlockingIOError(errno.EAGAIN, "the file is locked") from None
    else:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)


def read_at(fd: int, size: int, offset: int) -> bytes:
    """Like `os.pread`, for a descriptor that no other thread uses."""
    if sys.platform == "win32":
        os.lseek(fd, offset, os.SEEK_SET)
        return os.read(fd, size)
    return os.pread(fd, size, offset)
