"""Run a Slurm script in a job, and stand in for Slurm's commands. docs/reference/slurm.md describes the behaviour.

The *runner* is the job's process on each node, and a *step* is one call of srun. For example, the script calls
`srun hostname`. A wrapper on its PATH leads to srun.py, layout.py places the tasks, and each node's runner starts its
tasks with node_step.py. Begin with batch.py, which is the runner.

Each node unpacks its own copy into the job (runners/slurm.py), which keeps it through an upgrade. The ranks of a job
may therefore run different releases: add fields to their messages, and never change what one means.

It needs only the standard library of Python 3.8, which an image may have.
"""
