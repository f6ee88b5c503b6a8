"""gpulayer submit. It merges the project's defaults, the job file and the options into a request."""

from typing import Any, Literal

from msgspec.structs import replace

from gpulayer.cli.argv import is_prompt
from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.errors import SubmitFailed
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.jobs.job_options import add_job_options, given_keys, request_from_keys
from gpulayer.cli.jobs.project_defaults import with_project_defaults
from gpulayer.cli.jobs.submission import is_local, submit_request
from gpulayer.cli.options import wait_seconds_of
from gpulayer.cli.render import note
from gpulayer.client.requests import JobRequest
from gpulayer.model.errors import GpulayerError, InvalidRequest
from gpulayer.model.jobs.options import GROUP_TITLES
from gpulayer.system import console
lazy from gpulayer.cli.jobs.job_file import with_file
lazy from gpulayer.cli.jobs.later import submit_later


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
def submit(
    *command: str,
    service: bool = False,
    begin: str | None = None,
    cron: str | None = None,
    timezone: str | None = None,
    file: str | None = None,
    target: Literal["remote", "local"] | None = None,
    wait: str | None = None,
    detach: bool = False,
    dry_run: bool = False,
    json: bool = False,
    connection: Connection = LOCAL,
    **options: Any,
) -> int:
    """Submit a batch job, which runs to completion, or a service, which is kept running.

    For a service, the command returns when every replica is ready, and prints the job's id and one host:port per
    replica, and on stderr the URL of an exposed service. For a batch, it shows the output and exits with the job's exit
    code: 128+n for signal n, or 125 if there is none. Ctrl-C leaves the job running, except with --target local.
    With -it, the batch runs in a terminal, and Ctrl-C cancels it while it is queued.

    Parameters
    ----------
    command
        The program and its arguments. No shell interprets them.
    service
        Keep it running. Without this option, the job is a batch that runs to completion.
    begin
        Keep the job out of the queue until this time, such as 22:00, 2027-03-01T06:00 or +2h.
    cron
        Create a schedule that runs the batch at these times, such as "30 2 * * *" or @daily.
    timezone
        The time zone of --cron and --begin, such as Europe/Berlin. Default: UTC with --cron, else this machine's.
    file
        Read the job from a TOML file, whose keys are the option names and `command`. Options given here override it.
    target
        remote submits to a daemon. local runs the job here in the foreground, and Ctrl-C stops it. Default: remote if a
        daemon is configured or running, else local.
    wait
        Wait up to this long, such as 5m, for a service to be ready or a batch to end. On a timeout, exit with 124 and
        leave the job running; with --target local, stop it.
    detach
        Print the job's id and return.
    dry_run
        Show where the job would be placed and why other nodes refuse it, without submitting.
    json
        Print JSON.
    """
    keys = given_keys({**options, "command": command, "service": service})
    keys |= given_keys({"begin": begin, "cron": cron, "timezone": timezone})
    if file is not None:
        keys = with_file(file, keys, takes_times=True)
    if keys.keys() & {"begin", "cron", "timezone"}:
        if target == "local" or wait is not None:
            hint = "remove it; gpulayer job wait waits for a job"
            raise InvalidRequest(f"--{'wait' if wait else 'target local'} cannot be used with a later start", hint=hint)
        return submit_later(keys, connection, submit_request, dry_run=dry_run, json=json)
    is_attached_batch = not keys.get("service") and not detach and not dry_run
    try:
        if is_attached_batch and json:
            raise InvalidRequest("--json cannot be used with an attached batch", hint="add --detach")
        wait_seconds = wait_seconds_of(wait, detach=detach)
        request = with_project_defaults(request_from_keys(keys))
        request = _for_terminal(request, is_attached=is_attached_batch)
        client = None if is_local(target, connection, detach=detach) else connection.client()
        return submit_request(request, connection, client, wait_seconds, detach=detach, dry_run=dry_run, json=json)
    except GpulayerError as error:
        raise SubmitFailed(error, is_attached_batch=is_attached_batch) from error


def _for_terminal(request: JobRequest, *, is_attached: bool) -> JobRequest:
    """Give an interactive job this terminal's type. Suggest -it for a command that only shows a prompt."""
    spec = request.spec
    term = console.term()
    if spec.interactive and term and "TERM" not in dict(spec.env):
        return replace(request, spec=replace(spec, env=tuple(sorted((*spec.env, ("TERM", term))))))
    if len(spec.argv) == 1 and is_prompt(spec.argv) and is_attached and not spec.interactive and console.is_terminal(0):
        note(f"note: {spec.argv[0]} has no input, so it exits at once; for a prompt, use gpulayer submit -it")
    return request


add_job_options(submit)
