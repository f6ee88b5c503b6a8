"""Decide which local files a job request ships: a directory, the command's script, or none."""

import os
import re
from collections.abc import Sequence
from itertools import dropwhile

from msgspec import Struct

from gpulayer.system.files import is_rooted, with_slashes

# Stands for the bundle in a specification until the upload has computed the real digest.
PENDING_DIGEST = "0" * 64

_INTERPRETER = re.compile(r"(python|pypy)[0-9.]*|bash|sh|dash|zsh|node|ruby|perl|julia|Rscript|torchrun")
_ASSIGNMENT = re.compile(r"\w+=")
_LAUNCHERS = (("uv", "run"), ("accelerate", "launch"), ("streamlit", "run"))
# Options that take no separate value, and after which the next argument is still the script.
_PLAIN_OPTION = re.compile(r"-[uBOEIqx]+|--standalone|--(nproc.per.node|nnodes|num.processes)=.*")


class BundleSource(Struct, frozen=True):
    directory: str
    script: str | None = None
    """If set, only this file is shipped, because the command names it."""
    uses_gitignore: bool = True
    without: tuple[str, ...] = ()
    """The relative paths of further files to leave out."""


class UploadProgress(Struct, frozen=True, kw_only=True):
    """The state of the upload of a bundle or of weights, as `Client.on_upload` receives it."""

    stage: str
    """reading, sending, replicating, verifying or done."""
    files: int
    size_bytes: int
    done_bytes: int
    """The bytes read so far, or in later stages the bytes sent."""
    total_bytes: int
    script: str | None = None
    what: str = "bundle"
    """bundle or weights."""
    ignored: str = ""
    """A sentence that names what Git ignores, and the bundle therefore lacks."""
    warnings: tuple[str, ...] = ()


def script_source(argv: Sequence[str], directory: str = os.curdir) -> BundleSource | None:
    """Return the script that the command executes, if it is a file below `directory`.

    Such a command cannot run in an empty sandbox. Other arguments are never shipped: they may name an output.
    """
    path = script_in(argv)
    if path is None or is_rooted(path) or ".." in with_slashes(path).split("/"):
        return None
    if not os.path.isfile(os.path.join(directory, path)):
        return None
    return BundleSource(os.path.abspath(directory), with_slashes(os.path.normpath(path)))


def script_in(argv: Sequence[str]) -> str | None:
    """Return the argument that a command executes as a script, if that is certain."""
    program, *rest = argv or [""]
    if program in ("env", "/bin/env", "/usr/bin/env"):
        # An option such as -C may change the directory.
        command = list(dropwhile(_ASSIGNMENT.match, rest)) or ["-"]
        if command[0].startswith("-"):
            return None
        program, *rest = command
    if (os.path.basename(program), *rest[:1]) in _LAUNCHERS:
        rest = rest[1:]
        if rest and _INTERPRETER.fullmatch(rest[0]):
            rest = rest[1:]
    elif not _INTERPRETER.fullmatch(os.path.basename(program)):
        return program if "/" in program and not is_rooted(program) else None
    first = next((argument for argument in rest if not _PLAIN_OPTION.fullmatch(argument)), "-")
    return None if first.startswith("-") else first
