"""`sbatch` inside a Slurm job imports this path, also if the job was started by an earlier release."""

from gpulayer.optional.slurm.cli.slurm_commands import sbatch_in_job as sbatch_in_job
