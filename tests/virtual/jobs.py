"""What the user knows about each job: the notes that a notebook has accepted, and what each training has done."""

import os
import signal
import sys
from pathlib import Path
from typing import NamedTuple

from gpulayer.shim import tree
from tests.virtual import edges
from tests.virtual.hosts import Host

PROGRAM = (sys.executable, "-IS", str(Path(__file__).with_name("program.py")))


class Run(NamedTuple):
    pid: int
    host: Host
    state: str


class Journaled:
    def __init__(self, name, root):
        self.name = name
        self.journal = root / f"{name}.journal"
        self.journal.touch()

    @property
    def runs(self):
        """Oldest first."""
        runs = {}
        for pid, address, state in map(str.split, self.journal.read_text().splitlines()):
            process = tree.process_stat(int(pid))
            has_vanished = state == "running" and (process is None or process.is_zombie)
            runs[pid] = Run(int(pid), edges.HOSTS[address], "killed" if has_vanished else state)
        return list(runs.values())


class Training(Journaled):
    workdir = None
    """Set if all of its attempts work in one directory."""

    def finish(self):
        for run in self.runs:
            if run.state == "running":
                os.kill(run.pid, signal.SIGUSR1)
                edges.expect_processes()


class Notebook(Journaled):
    def __init__(self, name, root, *, is_stateful):
        super().__init__(name, root)
        self.is_stateful = is_stateful
        self.notes = {}
        """The host on which each note was saved."""
        self.reported = set()
        """The notes whose loss is a known breach, so that it is reported once."""
