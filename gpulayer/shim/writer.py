"""Find the program that writes a run's checkpoints, and whether a stop signal kills it.

The run's exit status cannot tell: it is that of a shell or a launcher, which may die although its program has saved.
"""

from typing import NamedTuple

from gpulayer.shim import ordered_stop, tree


class Writer(NamedTuple):
    resident_kib: int
    survives: bool
    """It handles, blocks or ignores the signal."""
    process: tree.ProcessStat


def find(main: tree.ProcessStat, signal_number: int) -> Writer | None:
    """Return the largest program below the wrappers, or None if a shell does the work itself."""
    found = []
    unvisited = [main]
    for process in unvisited:
        if ordered_stop.is_wrapper(process.pid):
            if len(unvisited) < ordered_stop.WRAPPERS_MAX:
                unvisited += filter(None, map(tree.process_stat, tree.children(process.pid)))
            continue
        has_never_written = b"\nwchar: 0\n" in tree.read(f"/proc/{process.pid}/io")  # such as sleep
        status = tree.read(f"/proc/{process.pid}/status")
        if b"\nVmRSS:" not in status:  # it has ended since it was listed
            continue
        masks = (tree.status_number(status, name, base=16) for name in (b"SigCgt", b"SigBlk", b"SigIgn"))
        survives = any(mask >> (signal_number - 1) & 1 for mask in masks)
        if not process.is_zombie and (survives or not has_never_written):
            found.append(Writer(tree.status_number(status, b"VmRSS"), survives, process))
    return max(found, default=None)
