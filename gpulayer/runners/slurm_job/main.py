"""Dispatch a command that the job's script has called. The wrappers on its PATH lead here."""

from __future__ import annotations

import signal
import sys
import time
from importlib import import_module

from gpulayer.runners.slurm_job import version
from gpulayer.runners.slurm_job.errors import CommandError, Unsupported

# The module and the function of each command. Only one is imported, because a step should start quickly.
COMMANDS = {
    "srun": "srun:srun",
    "sbatch": "sbatch:sbatch",
    "scancel": "scancel:scancel",
    "scontrol": "scontrol:scontrol",
    "squeue": "squeue:squeue",
    "sacct": "sacct:sacct",
    "sinfo": "sinfo:sinfo",
    "hostname": "wrappers:hostname",
    "ssh": "remote_shell:ssh",
    "pdsh": "remote_shell:pdsh",
}
# These must not reach a Slurm that the host may have.
MISSING = ("salloc", "sacctmgr", "sstat", "sattach", "sbcast")
# The other missing commands only report, so a script can do without them.
_ACTING = ("salloc", "sbcast")
_STOP_SECONDS_MAX = 10.0


def main(name: str, arguments: list[str]) -> int:
    if arguments in version.ARGUMENTS and name not in ("hostname", "ssh", "pdsh", *MISSING):
        print(version.TEXT)
        return 0
    try:
        if name not in COMMANDS:
            kind = Unsupported if name in _ACTING else CommandError
            raise kind("this job runs under gpulayer, which does not have this command")
        module, function = COMMANDS[name].split(":")
        code: int = getattr(import_module(f"{__package__}.{module}"), function)(arguments)
    except (CommandError, OSError) as error:
        print(f"{name}: error: {error}", file=sys.stderr)
        if isinstance(error, Unsupported):
            _fail_job(f"{name}: {error}")
        return 127 if isinstance(error, FileNotFoundError) else 1
    return code


def _fail_job(reason: str) -> None:
    """A script rarely checks these commands, so the job would otherwise succeed without having done its work."""
    from gpulayer.runners.slurm_job import job, link

    if "GL_SLURM_HOME" in job.ENV:
        link.tell([job.node_rank()], {"op": "fail", "reason": reason[:1000]})
        # The runner now signals the script's processes. If this one ended first, the script would start its next
        # command, which would miss the signal.
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        time.sleep(_STOP_SECONDS_MAX)
