"""Translate a Slurm script into a gpulayer job, before it is submitted. runners/slurm_job runs it on the node.

For example, options.py reads `#SBATCH --nodes=2 --gres=gpu:4`, and shape.py derives the job's *shape*: two nodes with
four GPUs each. checks.py finds the lines that cannot work, and payload.py attaches the runner. Begin with
translation.py.
"""
