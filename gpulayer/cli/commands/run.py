"""gpulayer run, as cyclopts sees it. cli/run/command.py has its options and does the work."""

from typing import Any

from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.jobs.job_options import add_job_options, declare_like
from gpulayer.cli.run import command as run_command
from gpulayer.cli.run.options import JOB_FLAGS
from gpulayer.model.jobs.options import GROUP_TITLES


@Help(
    examples={
        "Train on a free GPU.": "gpulayer run python train.py",
        "Queue it, with the code as it is now.": "gpulayer run --detach --private-copy python train.py",
        "Run it 20 times, each with its own $GPULAYER_INDEX.": "gpulayer run --completions 20 python train.py",
    },
    arguments="CMD ARG…",
    common_options="--gpus --detach --private-copy --name --completions --after --timeout --checkpoint",
    sections={
        "Follow the job": "--detach --wait --dry-run --json",
        GROUP_TITLES["job"]: "--file",
        "Allow a change": "--current-code --resume",
        "Freeze the code": "--private-copy --link --outputs --copy-output --same-code --snapshot --no-snapshot",
        GROUP_TITLES["queue"]: "--begin --timezone",
    },
)
def run(*command: str, connection: Connection = LOCAL, **options: Any) -> int:
    return run_command.run(*command, connection=connection, **options)


declare_like(run, run_command.run)
add_job_options(
    run,
    only=JOB_FLAGS,
    default_texts={"gpus": "1 if there is any", "workdir": "the current one", "retry_max_attempts": "0"},
    help_texts={
        "gpus": "GPUs, such as 2, 0 or 0.5.",
        "workdir": "Working directory.",
        "timeout": "Stop it after this long.",
        "after": "Start when this batch job has succeeded.",
        "checkpoint": "Where it saves. It then restarts after a reboot.",
    },
)
