"""The operations behind Slurm's commands, which runners/slurm_job provides.

A *step* is one call of srun inside a job. For example, srun on a job's first node starts a task on the second node, and
steps.py connects the two through their daemons. squeue and sacct read their rows from batches.py. Begin with
batches.py.
"""
