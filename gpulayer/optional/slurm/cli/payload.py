"""Put the program that runs a Slurm script into the job's variables.

runners/slurm.py is the job's command. It unpacks runners/slurm_job/, which does the work. The node provides that
package to a job with `slurm`. The oldest stored jobs have it in a variable instead.
"""

from importlib.resources import files

RUNNER_VARIABLE = "GL_SBATCH_RUNNER"
RUNNER = files("gpulayer.runners") / "slurm.py"
# The daemon's interpreter may be closed to the job's account, and an image has its own.
LAUNCH = 'p=$GPULAYER_PYTHON; [ -x "$p" ] || p=python3; exec "$p" -I -S -c "$GL_SBATCH_RUNNER" run "$@"'
