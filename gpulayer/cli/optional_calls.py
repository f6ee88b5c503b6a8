"""The functions of optional packages that the core's commands call."""

lazy from gpulayer.optional.local.local_run import local_client as local_client
lazy from gpulayer.optional.local.local_run import run_locally as run_locally
lazy from gpulayer.optional.slurm.cli.submit_in_job import wait_for_exit as wait_for_exit
