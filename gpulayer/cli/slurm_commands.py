"""`sbatch` imports this path in a Slurm job that an earlier release has stored or started."""

from gpulayer.optional.slurm.cli.slurm_commands import sbatch_in_job as sbatch_in_job
