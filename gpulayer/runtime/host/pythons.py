"""Choose the interpreter from which a node creates Python environments. Blocks briefly."""

from __future__ import annotations

import os
import stat
import sys
import sysconfig
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

# Those for which the engines have wheels, the most widely used first.
VERSIONS = ("3.12", "3.13", "3.11", "3.14")
PRIVATE_PYTHON_HINT = "jobs with an account cannot run it; install Python 3.11 to 3.14 under /usr or /usr/local"
_PREFIXES = ("/usr", "/usr/local")


class Python(NamedTuple):
    path: str
    version: str
    has_headers: bool
    is_public: bool
    """Every account may run it, which one in a home directory usually does not allow."""


def choose_python(prefixes: Sequence[str] = _PREFIXES) -> Python | None:
    """Return the best interpreter here, or None if there is none. An environment only links to its interpreter."""
    runs_accounts = not os.geteuid()

    def faults(python: Python) -> tuple[bool, bool, bool]:
        return python.version not in VERSIONS, runs_accounts and not python.is_public, not python.has_headers

    return min(_candidates(prefixes), key=faults, default=None)  # min() takes the first of equals


def _candidates(prefixes: Sequence[str]) -> Iterator[Python]:
    # The single executable's interpreter cannot have an environment.
    if not getattr(sys, "frozen", False):
        yield _described(sys.executable, sysconfig.get_python_version(), sysconfig.get_path("include"))
    for version in VERSIONS:
        for prefix in prefixes:
            if os.access(path := f"{prefix}/bin/python{version}", os.X_OK):
                yield _described(path, version, f"{prefix}/include/python{version}")


def _described(path: str, version: str, headers: str) -> Python:
    real = Path(os.path.realpath(path))
    try:
        is_public = all(each.stat().st_mode & stat.S_IXOTH for each in (real, *real.parents))
    except OSError:  # it has been removed under the running daemon
        is_public = False
    return Python(str(real), version, os.path.exists(f"{headers}/Python.h"), is_public)
