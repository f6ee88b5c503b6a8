"""gpulayer submit, as cyclopts sees it. cli/jobs/submission.py has its options and does the work."""

from typing import Any

from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.jobs import submission
from gpulayer.cli.jobs.job_options import add_job_options, declare_like
from gpulayer.model.jobs.options import GROUP_TITLES


@Help(
    examples={
        "Run a script from this directory on one GPU.": "gpulayer submit --gpus 1 --bundle . -- python train.py",
        "Run it 20 times, each with its own $GPULAYER_INDEX.": (
            "gpulayer submit --completions 20 --gpus 1 --bundle . -- python train.py"
        ),
        "Keep a server running. It must listen on $HOST:$PORT.": (
            "gpulayer submit --service --name web --bundle . -- python server.py"
        ),
    },
    arguments="[--] CMD ARG…",
    common_options="--gpus --bundle --name --service --env --image --completions --timeout --detach",
    sections={
        "Follow the job": "--detach --wait --dry-run --target --json",
        GROUP_TITLES["job"]: "--service --file",
        GROUP_TITLES["queue"]: "--begin --cron --timezone",
    },
)
def submit(*command: str, connection: Connection = LOCAL, **options: Any) -> int:
    return submission.submit(*command, connection=connection, **options)


declare_like(submit, submission.submit)
add_job_options(submit)
