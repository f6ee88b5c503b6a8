"""Run Slurm scripts. cli/ translates a script, api/ answers Slurm's commands, and runners/slurm_job runs in the job.

The last part cannot move here, because stored jobs and running daemons of earlier releases name its path.
"""
