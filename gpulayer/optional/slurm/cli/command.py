"""gpulayer sbatch. optional/slurm/cli/ translates the script, and runners/slurm.py runs it on the node.

`submit` merges the command line with the script's #SBATCH *directives*, and translates them into *keys*: the options of
`gpulayer submit`, by name. `own` has the keys that were given directly, such as --image. By default, the current
directory is uploaded as the job's *bundle*. With --chdir, the job instead runs in a directory that the nodes must
share.

optional/slurm/cli/slurm_commands.py also calls `submit`, with another `Manner`. The *runner* is the program that runs
the script on a node.
"""

import os
import secrets
import sys
from collections.abc import Mapping, Sequence
from functools import cache
from typing import Any, NamedTuple

from msgspec.structs import replace

from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.jobs.job_options import request_from_keys
from gpulayer.cli.jobs.preflight import secret_notes
from gpulayer.cli.jobs.submission import print_notes
from gpulayer.cli.render import note, note_hint, print_line, print_now
from gpulayer.cli.transfers.upload_progress import UploadPrinter
from gpulayer.client.sync import Client, Job
from gpulayer.files.text import TEXT_BYTES_MAX, decode_text, read_text
from gpulayer.files.transfers.bundle_scan import excluded_part
from gpulayer.model import ranges
from gpulayer.model.errors import InvalidRequest, Refused
from gpulayer.optional.slurm.cli.mode import WARNING
from gpulayer.optional.slurm.cli.options import Given, merged, parse_arguments, parse_directives, submit_keys
from gpulayer.optional.slurm.cli.payload import RUNNER, RUNNER_VARIABLE
from gpulayer.optional.slurm.cli.submit_line import submit_line
from gpulayer.optional.slurm.cli.surroundings import surroundings
from gpulayer.optional.slurm.cli.translation import Script, translate
from gpulayer.system.files import is_rooted, with_slashes
from gpulayer.system.host import needs_linux
lazy from gpulayer.cli.jobs.follow import until_ended
lazy from gpulayer.model.jobs.job import JobSpec
lazy from gpulayer.optional.slurm.cli.slurm_path import install
lazy from gpulayer.wire.api.responses.job_actions import SubmittedJson

# The first try has the plain name, and the second a random suffix.
_NAME_TRIES = 2


class Manner(NamedTuple):
    """How the sbatch on a PATH (optional/slurm/cli/slurm_commands.py) differs from `gpulayer sbatch`."""

    is_shared: bool = False
    """As in Slurm, the job runs in the current directory, and writes its output there."""
    exports_all: bool = False
    """As in Slurm, the job gets all variables, except for credentials."""
    ships_ignored: bool = False
    """Ship what .gitignore lists too. In a job's own directory, that is what the job has written."""


class Submitted(NamedTuple):
    client: Client
    job: Job
    number: int
    spec: JobSpec
    options: Mapping[str, Given]


@Help(
    examples={
        "Submit a script.": "gpulayer sbatch train.sbatch",
        "Override one of its #SBATCH lines.": "gpulayer sbatch --gres=gpu:2 train.sbatch",
        "Show what would be submitted.": "gpulayer sbatch --dry-run train.sbatch",
    },
    arguments="[SCRIPT ARG…]",
)
def sbatch(*arguments: str, connection: Connection = LOCAL) -> int:
    """Submit a Slurm script, with the options of Slurm's sbatch.

    Options override the script's #SBATCH lines. Without SCRIPT or --wrap, the
    script is read from standard input. The current directory is shipped as the job's bundle; with a shared file system,
    use --chdir . instead. docs/reference/slurm.md lists the options and the differences from Slurm.

    --dry-run prints the equivalent gpulayer submit line. --ignore NAME,… drops directives. --parsable prints only the
    job's id. --wait shows the job's output on stderr and exits with its exit code. --run-on first-node or every-node
    says where a script for several nodes runs.

    For submitit, Hydra and your own scripts, put sbatch, squeue, sacct, scancel and scontrol on your PATH:
    export PATH=$(gpulayer sbatch --commands):$PATH

    These options of submit also work: --after, --after-any, --bundle, --checkpoint, --checkpoint-every, --env,
    --gpu-ids, --gpu-memory, --gpu-model, --image, --label, --max-failures, --preemptible, --retries, --secret, --setup,
    --stop-grace, --volume and --weights.

    Parameters
    ----------
    arguments
        The options, the script and its arguments.
    """
    if arguments == ("--commands",):
        if sys.platform != "linux":
            raise needs_linux("gpulayer sbatch --commands")
        print_line(str(install()))
        return 0
    if (submitted := submit(arguments, connection, Manner())) is None:
        return 0
    _announce(submitted)
    return follow(submitted) if "wait" in submitted.options else 0


def submit(arguments: Sequence[str], connection: Connection, manner: Manner) -> Submitted | None:
    """Return None after a dry run."""
    given, rest = parse_arguments(arguments)
    own = submit_keys(given)
    flags = {each.name: each.value for each in given}
    script = _read_script(flags.get("wrap"), rest)
    directives, notes = parse_directives(script.text, rest[0] if rest else script.name, given)
    options = merged(directives, given)
    brings_own_directory = own.keys() & {"bundle", "checkpoint", "image"}
    if manner.is_shared and not brings_own_directory:
        options = _with_slurms_directory(options)
    if manner.ships_ignored and "chdir" not in options:
        own.setdefault("bundle", ".")  # it may also be the job's home directory
    if "chdir" not in options:
        script = _with_path_in_bundle(script, rest[0] if rest else "-", own, notes)
    url = flags.get("url", connection.url)
    token = flags.get("token", connection.token)
    connect = cache(Connection(url, token, flags.get("data-dir", connection.data_dir)).client)
    if_connected = None if "dry-run" in flags else connect
    around = surroundings(options, own.get("bundle", "."), if_connected, may_borrow=bool(own.get("preemptible")))
    keys, translation_notes = translate(options, script, own, around._replace(exports_all=manner.exports_all))
    if manner.is_shared and "chdir" in options:
        keys["env"].append(f"GL_SBATCH_SUBMIT_DIR={os.getcwd()}")
    keys["slurm"] = True
    line = submit_line(keys if "wait" in options else {"detach": True, **keys}, str(RUNNER))
    keys["env"].append(f"{RUNNER_VARIABLE}={RUNNER.read_text(encoding='utf-8').rstrip()}")
    spec = request_from_keys(keys).spec
    if "quiet" not in options:
        _print_notes((*notes, *translation_notes, *secret_notes(dict(spec.env))))
    if "dry-run" in flags:
        print_line(line)
        return None
    client = connect()
    if client.is_local and _lacks_workdir(spec):
        raise options["chdir"].invalid("is not a directory", "create it, or omit --chdir to ship this directory")
    response = _submit(client, keys, manner)
    assert response["number"] is not None  # only some stored jobs have none
    return Submitted(client, Job(client, response["id"], response["name"]), response["number"], spec, options)


def _with_slurms_directory(options: Mapping[str, Given]) -> dict[str, Given]:
    """Add Slurm's defaults: the job runs in the current directory, and writes its output to a file there."""
    output = "slurm-%A_%a.out" if "array" in options else "slurm-%j.out"
    return {"chdir": Given("chdir", ".", ""), "output": Given("output", output, ""), **options}


def _print_notes(texts: Sequence[str]) -> None:
    for text in texts:
        note(text if text.startswith(WARNING) else f"note: {text}")


def _lacks_workdir(spec: JobSpec) -> bool:
    # With an image, the directory is in the container.
    return spec.workdir is not None and spec.image is None and not os.path.isdir(spec.workdir)


def follow(submitted: Submitted) -> int:
    """Show the job's output until it has ended, and return its exit code."""
    os.dup2(2, 1)  # scripts read the job's id from stdout
    spec = submitted.spec
    return until_ended(submitted.job, None, replicas=spec.replicas, tasks=ranges.count(spec.task_indices) or None)


def _read_script(wrapped: str | None, rest: Sequence[str]) -> Script:
    if wrapped is not None:
        if rest or not wrapped.strip():
            raise InvalidRequest("--wrap takes one command line, and no script", hint="use --wrap 'python train.py'")
        return Script("wrap", f"#!/bin/sh\n{wrapped}\n")
    if rest and rest[0] != "-":
        script = Script(os.path.basename(rest[0]), read_text(rest[0], "script"), rest[1:])
    elif sys.stdin is None or sys.stdin.isatty():
        raise InvalidRequest("no script was given", hint="use gpulayer sbatch job.sh, or --wrap 'COMMAND'")
    elif len(content := sys.stdin.buffer.read(TEXT_BYTES_MAX + 1)) > TEXT_BYTES_MAX:
        raise InvalidRequest("the script on standard input is larger than 1 MiB", hint="check the input")
    else:
        script = Script("stdin", decode_text(content, "standard input"), rest[1:])
    return script


def _with_path_in_bundle(script: Script, path: str, own: Mapping[str, Any], notes: list[str]) -> Script:
    """Run the script from the bundle if it is in there, so that a rerun with a new bundle runs the new script."""
    root = os.path.realpath(os.path.expanduser(own.get("bundle", ".")))
    if "bundle" not in own and root in (os.path.dirname(root), os.path.realpath(os.path.expanduser("~"))):
        raise InvalidRequest(
            f"sbatch ships the current directory, and {root} holds more than a project",
            hint="change to the project's directory, or add --chdir . if the nodes share this file system",
        )
    if path == "-" or not os.path.isfile(path):
        return script
    whole = os.path.realpath(path)
    relative = with_slashes(whole.removeprefix(os.path.join(root, "")))
    if is_rooted(relative) or excluded_part(root, relative):
        notes.append(f"{path} is not in the bundle, so a rerun uses the script as it is now")
        return script
    return script._replace(path_in_bundle=relative)


def _submit(client: Client, keys: Mapping[str, Any], manner: Manner) -> SubmittedJson:
    """Submit the job. Slurm's names need not be unique, so a name that is in use gets a suffix."""
    client.on_upload = UploadPrinter()
    name = keys["name"]
    tries = 1
    while True:
        request = request_from_keys({**keys, "name": name})
        if manner.ships_ignored and request.bundle is not None:
            request = replace(request, bundle=replace(request.bundle, uses_gitignore=False))
        try:
            response = client.submit_document(request, begin=keys.get("begin"))
            break
        except Refused as error:
            # A name in use has no code of its own. Another refusal with this code recurs, and is then raised.
            if error.code != "refused" or tries == _NAME_TRIES:
                raise
            name = f"{keys['name']}-{secrets.token_hex(3)}"
            tries = tries + 1
    if reason := response.get("warning"):
        note(f"warning: {reason['text']}")
        note_hint(reason["hint"])
    print_notes(response)
    return response


def _announce(submitted: Submitted) -> None:
    job = submitted.job
    options = submitted.options
    if "parsable" in options:
        print_now(job.id)
    elif "quiet" not in options:
        print_now(f"Submitted batch job {job.id}")
        known_as = str(submitted.number)  # a later job may take the name
        target = f"{known_as}.N" if "array" in options else known_as
        copy = "" if "chdir" in options else f"; files: gpulayer job cp {target}:PATH ."
        note(f"number: {known_as}; output: gpulayer job logs {target}{copy}")
