"""gpulayer run: its options. cli/run/command.py does the work."""

from collections.abc import Mapping
from typing import Any

from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.jobs.job_options import add_job_options, given_keys
from gpulayer.cli.options import wait_seconds_of
from gpulayer.cli.render import note, note_hint
from gpulayer.cli.run.advice import advise
from gpulayer.cli.run.command import launch
from gpulayer.cli.run.options import JOB_FLAGS, ONLY_FOR_SUBMIT, only_for_submit
from gpulayer.client.run import origin
from gpulayer.client.run.origin import Run
from gpulayer.client.run.programs import NOT_EXECUTABLE, NOT_FOUND
from gpulayer.model.errors import GpulayerError, InvalidRequest
from gpulayer.model.jobs.options import GROUP_TITLES
lazy from gpulayer.cli.jobs.job_file import with_file

# As in a shell.
_EXIT_CODES = {NOT_EXECUTABLE: 126, NOT_FOUND: 127}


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
def run(
    *command: str,
    begin: str | None = None,
    timezone: str | None = None,
    file: str | None = None,
    snapshot: bool = False,
    no_snapshot: bool = False,
    private_copy: bool = False,
    link: tuple[str, ...] = (),
    outputs: tuple[str, ...] = (),
    copy_output: tuple[str, ...] = (),
    same_code: bool = False,
    current_code: bool = False,
    resume: bool = False,
    wait: str | None = None,
    detach: bool = False,
    dry_run: bool = False,
    json: bool = False,
    connection: Connection = LOCAL,
    **options: Any,
) -> int:
    """Run a command as your shell would, once a GPU is free.

    It has your directory, variables, input and output, and its exit code is the command's; 125 means that gpulayer has
    failed. Ctrl-C sends it SIGINT, and cancels a sweep or a job that is still queued. A closed terminal leaves it
    running. It uses another node only if that node sees this directory. Without a daemon, one is started.

    Parameters
    ----------
    command
        The program and its arguments. The options of run end at its first word.
    begin
        Queue the job at this time, such as 22:00, 2027-03-01T06:00 or +2h. Implies --detach.
    timezone
        The time zone of --begin, such as Europe/Berlin. Default: this machine's.
    file
        Read the job from a TOML file, whose keys are the option names and `command`. Options given here override it.
    snapshot
        Like --private-copy, but refuse an absolute path to the project's data instead of redirecting it.
    no_snapshot
        Run it in this directory, although pyproject.toml or --after asks for a snapshot.
    private_copy
        Run it in its own copy of the project, a snapshot, which later edits do not affect. Its outputs appear there.
    link
        Share this file or directory with the snapshot, for reading and writing, as in --link data. Repeatable.
    outputs
        Start with this directory empty in the snapshot, as in --outputs 'out*'. Repeatable.
    copy_output
        Start with a private copy of this output directory, in order to resume from it. Repeatable.
    same_code
        Run it in the frozen code of the job that --after names, so that an evaluation fits that job's weights.
    current_code
        Run the files as they are when it starts. Otherwise, an edit of its code holds the job until job release.
    resume
        Continue from the saves in --checkpoint, although a job with another command or other code has made them.
    wait
        Wait up to this long, such as 5m, for the job to end. On a timeout, exit with 124 and leave it running.
    detach
        Queue the job, print its id and return.
    dry_run
        Show where the job would be placed and why other nodes refuse it, without submitting.
    json
        Print JSON, with --detach or --dry-run.
    """
    typed = given_keys({**options, "command": command, "begin": begin, "timezone": timezone})
    keys = typed
    if file is not None:
        keys = with_file(file, typed, takes_times=True)
    _check(keys)
    if "begin" in keys and wait is not None:
        hint = "remove it; gpulayer job wait waits for a job"
        raise InvalidRequest("--wait cannot be used with a later start", hint=hint)
    wait_seconds = wait_seconds_of(wait, detach=detach)
    is_attached = not (detach or dry_run or "begin" in keys)
    if is_attached and json:
        raise InvalidRequest("--json cannot be used with the command's own output", hint="add --detach")
    if snapshot and no_snapshot:
        raise InvalidRequest("--snapshot and --no-snapshot contradict each other", hint="remove one of them")
    chosen = snapshot if snapshot or no_snapshot else None

    def with_snapshot(wanted: Run) -> Run:
        wanted = origin.with_snapshot_options(wanted, chosen, private_copy, link, outputs, same_code, copy_output)
        return origin.with_consent(wanted, current_code=current_code, resume=resume)

    try:
        return launch(
            keys, connection, wait_seconds, with_snapshot, is_attached=is_attached, dry_run=dry_run, json=json
        )
    except GpulayerError as error:
        if error.code in _EXIT_CODES:
            note(f"gpulayer: {error.message}")
            note_hint(error.hint)
            return _EXIT_CODES[error.code]
        advise(error, typed | given_keys({"file": file, "detach": detach}), has_gpus_key="gpus" in keys)
        raise


def _check(keys: Mapping[str, Any]) -> None:
    for key in sorted(keys.keys() & ONLY_FOR_SUBMIT):  # from a job file
        if keys[key]:
            raise only_for_submit(key)
    if not "".join(keys.get("command", ())[:1]):
        raise InvalidRequest("no command was given", hint="name one, as in: gpulayer run python train.py")
    if "timezone" in keys and "begin" not in keys:
        raise InvalidRequest("timezone has no effect by itself", hint="add --begin", field="timezone")
    for word in keys["command"]:
        directory, _, number = word.rpartition("=")[2].rpartition("/")
        if directory in ("/dev/fd", "/proc/self/fd") and number.isdecimal() and number not in ("0", "1", "2"):
            message = f"{directory}/{number} is open only in this shell; the job gets just the three standard streams"
            raise InvalidRequest(message, hint="put <(…) into the job, as in: gpulayer run bash -c 'CMD <(…)'")
    variable, equals, _ = keys["command"][0].partition("=")
    if equals and variable.isidentifier():
        hint = f"put it first, as in: {variable}=… gpulayer run python train.py"
        raise InvalidRequest(f"the command starts with the variable {variable}", hint=hint)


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
