"""sbatch inside a job. Translating a script takes all of gpulayer, so this runs the installation of the job's node."""

from __future__ import annotations

import os
import subprocess
import sys

from gpulayer.runners.slurm_job import job
from gpulayer.runners.slurm_job.errors import Unsupported

NOT_SUBMITTED = 125
"""The exit code of that program if it has submitted no job. Otherwise, with --wait, it has the job's."""
# $GPULAYER_PYTHON is the bare interpreter, without the daemon's virtual environment.
_START = f"""
import os, sys
sys.path[:] = os.environ["GPULAYER_PYTHON_PATH"].split(os.pathsep)
try:
    from gpulayer.optional.slurm.cli.slurm_commands import sbatch_in_job
except (ImportError, OSError) as error:
    print("sbatch: this job's account cannot read the node's gpulayer:", error, file=sys.stderr)
    sys.exit({NOT_SUBMITTED})
sys.exit(sbatch_in_job(sys.argv[1:]))
"""


def sbatch(arguments: list[str]) -> int:
    env = dict(os.environ)
    if "GPULAYER_JOB_SOCKET" not in env:
        raise Unsupported("this job cannot reach its cluster")
    if not os.access(env.get("GPULAYER_PYTHON", ""), os.X_OK):
        raise Unsupported("this job cannot run its node's gpulayer, because of its image or its account")
    if job.node_rank() > 0 and "SLURM_STEP_ID" not in env:  # the script runs on every node, but Slurm's on one
        print("sbatch: only the first node submits the job", file=sys.stderr)
        return 0
    # The next job gets this PATH, but has commands of its own.
    env["PATH"] = os.pathsep.join(each for each in os.get_exec_path() if not each.startswith(job.home()))
    code = subprocess.call([env["GPULAYER_PYTHON"], "-I", "-S", "-c", _START, *arguments], env=env)
    if code == NOT_SUBMITTED or code < 0:
        raise Unsupported("the next job was not submitted")
    return code
