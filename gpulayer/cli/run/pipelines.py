"""Explain why `gpulayer run A | gpulayer run B` may never end: one holds the GPU, and waits for the other."""

import os
import re
import sys
from contextlib import suppress

from gpulayer.cli.render import note, note_hint

_RUN_COMMAND = rb"(^|[/\0])gpulayer\0run\0"
_COMMAND_BYTES_MAX = 4096


def explain_pipe() -> bool:
    """Call it while this command waits for a GPU. Return whether there was something to explain."""
    if not (_leads_to_a_run(own=0, other=1) or _leads_to_a_run(own=1, other=0)):
        return False
    note("note: another gpulayer run in the same pipe may hold the GPU, so the two can block each other forever")
    note_hint("make the pipe one job, as in: gpulayer run sh -c 'A | B'; or give one of them --gpus 0")
    return True


def _leads_to_a_run(own: int, other: int) -> bool:
    """Follow the pipe at the descriptor `own` through any filters, which have it as their descriptor `other`."""
    pipe = _pipe_of(os.getpid(), own)
    if pipe is None:
        return False
    unvisited = _process_group()
    pending = [pipe]
    while pending:
        pipe = pending.pop()
        for pid in [each for each in unvisited if _pipe_of(each, other) == pipe]:
            if _is_run(pid):
                return True
            unvisited.remove(pid)
            if further := _pipe_of(pid, own):
                pending.append(further)
    return False


def _process_group() -> set[int]:
    if sys.platform != "linux":
        return set()
    found = set()
    for pid in map(int, filter(str.isdecimal, os.listdir("/proc"))):
        with suppress(OSError):
            if os.getpgid(pid) == os.getpgrp():
                found.add(pid)
    return found - {os.getpid()}


def _pipe_of(pid: int, fd: int) -> str | None:
    with suppress(OSError):
        target = os.readlink(f"/proc/{pid}/fd/{fd}")
        return target if target.startswith("pipe:") else None
    return None


def _is_run(pid: int) -> bool:
    with suppress(OSError), open(f"/proc/{pid}/cmdline", "rb") as file:
        return re.search(_RUN_COMMAND, file.read(_COMMAND_BYTES_MAX)) is not None
    return False
