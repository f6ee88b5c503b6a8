"""Write the directory that a user puts on their PATH for Slurm's commands. slurm_commands.py runs them.

They are small scripts of their own, because console scripts would hide a real Slurm.
"""

import os
import shlex
import sys
from pathlib import Path

from gpulayer.files.atomic import atomic_write
from gpulayer.model.errors import StorageFailed

FLAG = "--slurm-command"
NAMES = ("sbatch", "scancel", "squeue", "sacct", "scontrol", "sinfo", "srun", "sacctmgr", "sshare")


def install() -> Path:
    """Write the scripts, and return their directory."""
    data = os.environ.get("XDG_DATA_HOME") or os.path.expanduser("~/.local/share")
    directory = Path(os.path.abspath(data), "gpulayer-slurm")
    # The single executable's interpreter is in a directory that an upgrade removes.
    is_single = getattr(sys, "frozen", False)
    program = [os.path.abspath(sys.argv[0])] if is_single else [sys.executable, "-P", "-m", "gpulayer"]
    try:
        directory.mkdir(parents=True, exist_ok=True)
        for name in NAMES:
            script = os.fsencode(f'#!/bin/sh\nexec {shlex.join([*program, FLAG, name])} "$@"\n')
            if not (directory / name).exists() or (directory / name).read_bytes() != script:
                atomic_write(directory / name, script, mode=0o755)
    except OSError as error:
        hint = "set $XDG_DATA_HOME to a directory that you can write"
        raise StorageFailed(f"cannot write Slurm's commands to {directory}: {error.strerror}", hint=hint) from error
    return directory
