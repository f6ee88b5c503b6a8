"""Choose the interpreter from which a node creates Python environments. Blocks briefly."""

import os
import re
import stat
import subprocess
import sys
import sysconfig
from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

# Those for which the engines have wheels, the most widely used first.
VERSIONS = ("3.12", "3.13", "3.11", "3.14")
PRIVATE_PYTHON_HINT = "jobs with an account cannot run it; install Python 3.11 to 3.14 under /usr or /usr/local"
_PREFIXES = ("/usr", "/usr/local")
_START_SECONDS_MAX = 5.0
_OWN_PACKAGE_SOURCE = re.compile(r"(UV|PIP)_(.*INDEX(_URL)?|FIND_LINKS|OFFLINE)")


class Python(NamedTuple):
    path: str
    version: str
    has_wheels: bool
    """The built-in engines have wheels for it."""
    has_headers: bool
    is_public: bool
    """Every account may run it, which one in a home directory usually does not allow."""


def choose_python(prefixes: Sequence[str] = _PREFIXES) -> Python | None:
    """Return the best interpreter here, or None if there is none. An environment only links to its interpreter.

    A pre-release is never chosen: wheels install on Ubuntu 22.04's 3.11.0rc1, but PyTorch's compiler does not import.
    """
    runs_accounts = not os.geteuid()

    def faults(python: Python) -> tuple[bool, bool, bool]:
        return not python.has_wheels, runs_accounts and not python.is_public, not python.has_headers

    return min(_candidates(prefixes), key=faults, default=None)  # min() takes the first of equals


def can_download_python(env: Mapping[str, str]) -> bool:
    """Return whether uv is expected to reach an interpreter. Only the settings decide, so that no request is sent.

    A host without the internet needs a package source of its own to install anything. So a host that has one, and no
    mirror for Python, is taken to be offline.
    """
    if env.get("UV_PYTHON_DOWNLOADS") in ("never", "manual"):
        return False
    if env.get("UV_PYTHON_INSTALL_MIRROR"):
        return True
    return not any(value and _OWN_PACKAGE_SOURCE.fullmatch(variable) for variable, value in env.items())


def _candidates(prefixes: Sequence[str]) -> Iterator[Python]:
    # The single executable's interpreter cannot have an environment.
    if not getattr(sys, "frozen", False) and sys.version_info.releaselevel == "final":
        yield _described(sys.executable, sysconfig.get_python_version(), sys.abiflags, sysconfig.get_path("include"))
    for version in VERSIONS:
        for prefix in prefixes:
            path = f"{prefix}/bin/python{version}"
            try:
                level, flags = _release_of(path, os.stat(path).st_ctime_ns)
            except OSError, ValueError, subprocess.SubprocessError:
                continue
            if level == "final":
                yield _described(path, version, flags, f"{prefix}/include/python{version}")


@lru_cache(maxsize=32)
def _release_of(path: str, _changed_ns: int) -> tuple[str, str]:
    """Ask an interpreter for its release level and ABI flags, once for each version of its file."""
    printed = subprocess.check_output(
        [path, "-I", "-S", "-c", "import sys; print(sys.version_info[3], sys.abiflags)"],
        stdin=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        text=True,
        timeout=_START_SECONDS_MAX,
    )
    level, _, flags = printed.strip().partition(" ")
    return level, flags


def _described(path: str, version: str, abi_flags: str, headers: str) -> Python:
    real = Path(os.path.realpath(path))
    try:
        is_public = all(each.stat().st_mode & stat.S_IXOTH for each in (real, *real.parents))
    except OSError:  # it has been removed under the running daemon
        is_public = False
    is_free_threaded = "t" in abi_flags
    has_wheels = version in VERSIONS and not is_free_threaded
    return Python(str(real), version, has_wheels, os.path.exists(f"{headers}/Python.h"), is_public)
