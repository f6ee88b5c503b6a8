"""Render errors as a message and a hint on stderr, and as an exit code.

The exit codes are 0 success, 1 failure, 2 usage error, 3 no daemon or no leader, 4 not found, 5 refused,
6 differences found, 124 timeout, 130 interrupted and 141 output closed.

Some commands are *attached*: they pass on a job's exit code, as `run`, `job exec` and `submit` of a batch do. For
these, 125 replaces 1 to 5, because those belong to the job.
"""

import errno
import os
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Literal, TextIO, get_args, get_origin
lazy import difflib
lazy import json

lazy import cyclopts
lazy from cyclopts import CycloptsError, UnknownOptionError

from gpulayer.cli.argv import TAKE_A_COMMAND, asks_for_json, command_place, is_attached_batch, with_globals_last
from gpulayer.cli.command_tree import command_meant, command_names, instead_of_command
from gpulayer.model.errors import (
    GpulayerError,
    InvalidRequest,
    NotFound,
    PermissionDenied,
    Refused,
    Unreachable,
    WaitTimeout,
    escaped,
)
from gpulayer.system.host import is_closed_pipe
lazy from gpulayer.cli.connection import Connection
lazy from gpulayer.cli.run.options import ONLY_FOR_SUBMIT, only_for_submit
lazy from gpulayer.cli.serving.engine_options import unknown_option
lazy from gpulayer.client.connecting.http_common import older_daemon_hint
lazy from gpulayer.wire.api.errors import error_to_json

FAILED = 1
USAGE_ERROR = 2
UNREACHABLE = 3
NOT_FOUND = 4
REFUSED = 5
DIFFERS = 6
"""Only for `apply --dry-run --exit-code`."""
TIMED_OUT = 124
NO_JOB_EXIT_CODE = 125
"""gpulayer itself has failed, or the job has no exit code."""
INTERRUPTED = 128 + 2
OUTPUT_CLOSED = 128 + 13
"""The code that a shell reports for SIGPIPE."""

# The difflib ratio for a suggestion. --mem resembles --memory (0.67), and --gres does not resemble --restart (0.55).
_NEAR = 0.6

# Hints for submit options that other schedulers have.
_RETRIES = "did you mean --retries? Services have --restart and --max-restarts"
_OPTIONS_ELSEWHERE = dict.fromkeys(("--retry", "--max-retries", "--backoff-limit", "--requeue"), _RETRIES)
_OPTIONS_ELSEWHERE |= dict.fromkeys(("--cwd", "--chdir", "--dir", "--working-dir"), "did you mean --workdir?")
_OPTIONS_ELSEWHERE |= dict.fromkeys(("-n", "--count", "--instances"), "did you mean --replicas?")
_OPTIONS_ELSEWHERE |= {
    "--gres": "did you mean --gpus?",
    "--nodelist": "did you mean --node?",
    "--array": "use --completions N, with --parallelism M; the index is in $GPULAYER_INDEX and starts at 0",
    "--dependency": "did you mean --after?",
    **dict.fromkeys(("-N", "--nnodes", "--num-nodes"), "did you mean --nodes?"),
}

_OUTPUT_REFUSED = frozenset((errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EIO))

_CODES: tuple[tuple[type[GpulayerError], int], ...] = (
    (InvalidRequest, USAGE_ERROR),
    (Unreachable, UNREACHABLE),
    (NotFound, NOT_FOUND),
    (Refused, REFUSED),
    (PermissionDenied, REFUSED),
    (WaitTimeout, TIMED_OUT),
)


class Interrupted(GpulayerError):
    """Ctrl-C ended a wait. The job keeps running."""

    default_code = "interrupted"


class SubmitFailed(Exception):
    """Wraps an error of `submit` with the kind of job, which the arguments alone do not show if there is a job file."""

    def __init__(self, error: GpulayerError, *, is_attached_batch: bool) -> None:
        super().__init__(str(error))
        self.error = error
        self.is_attached_batch = is_attached_batch


def guarded(arguments: Sequence[str], command: Callable[[], int]) -> int:
    """Run `command` and return its exit code, reporting any error on stderr."""

    def report(error: GpulayerError, attached: bool) -> int:
        # The client wraps the KeyError from a response that it reads itself.
        error = _from_older_daemon(error.__cause__) or error
        return _report(error, attached, as_json=asks_for_json(arguments))

    try:
        # A name that is not UTF-8 must not crash the command that prints it.
        for stream in (sys.stdout, sys.stderr):
            stream.reconfigure(errors="backslashreplace")  # type: ignore[union-attr]
        code = command()
        sys.stdout.flush()
        return code
    except GpulayerError as error:
        return report(error, is_attached_batch(arguments))
    except KeyError as error:
        if (explained := _from_older_daemon(error)) is None:
            raise
        return report(explained, is_attached_batch(arguments))
    except SubmitFailed as carried:
        return report(carried.error, carried.is_attached_batch)
    except KeyboardInterrupt:
        return INTERRUPTED
    except BaseExceptionGroup as group:
        # From a trio nursery, for example while `up` is joining a cluster.
        if group.split(KeyboardInterrupt)[1] is not None:
            raise
        return INTERRUPTED
    except OSError as error:
        if is_closed_pipe(error):
            _discard(sys.stdout)
            return OUTPUT_CLOSED
        if not _has_working_directory():
            gone = InvalidRequest("the current directory no longer exists", hint="change to a directory that exists")
            return report(gone, is_attached_batch(arguments))
        # Only writes to stdout get here. All other I/O reports its own errors.
        if error.errno not in _OUTPUT_REFUSED:
            raise
        _discard(sys.stdout)
        return report(GpulayerError(f"cannot write the output: {error.strerror}"), is_attached_batch(arguments))
    except CycloptsError as error:
        return report(_as_invalid(error, arguments), is_attached_batch(arguments))


def _from_older_daemon(error: BaseException | None) -> GpulayerError | None:
    """Explain a KeyError by the daemon's version, if that is older. Only a refusal carries the version, so ask."""
    if not isinstance(error, KeyError):
        return None
    with suppress(GpulayerError, KeyError, TypeError):
        if Connection.ask_version is not None and (hint := older_daemon_hint(Connection.ask_version())):
            message = f"the daemon's response has no key {error}; the request may still have taken effect"
            return GpulayerError(message, hint=hint)
    return None


def _has_working_directory() -> bool:
    """Return whether the current directory still exists."""
    try:
        return bool(os.getcwd())
    except OSError:
        return False


def _discard(stream: TextIO) -> None:
    """Redirect a broken stream to /dev/null, so that Python's final flush does not fail."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())


def _report(error: GpulayerError, attached: bool, *, as_json: bool) -> int:
    try:
        sys.stdout.flush()
    except OSError:
        _discard(sys.stdout)  # the error matters more than the output before it
    try:
        print(f"gpulayer: {escaped(error.message)}", file=sys.stderr)
        if error.hint:
            print(f"hint: {escaped(error.hint)}", file=sys.stderr)
        if as_json:
            print(json.dumps(error_to_json(error)), file=sys.stderr)
    except OSError:
        _discard(sys.stderr)  # the exit code still reports the error
    if isinstance(error, Interrupted):
        return INTERRUPTED
    code = next((code for kind, code in _CODES if isinstance(error, kind)), FAILED)
    return NO_JOB_EXIT_CODE if attached and code <= REFUSED else code


def _as_invalid(error: CycloptsError, arguments: Sequence[str]) -> InvalidRequest:
    """Convert a parser error to a message and a hint."""
    name = " ".join(error.command_chain or ())
    see_help = f"see {f'gpulayer {name}'.strip()} --help"
    if name == "secret set" and not isinstance(error, cyclopts.MissingArgumentError):
        return value_as_argument()  # the parser's message could quote the secret
    if name == "submit" and _has_own_option(arguments, "--port"):
        return InvalidRequest(
            "submit has no option --port", hint="gpulayer chooses the port and sets $PORT; drop --port"
        )
    match error:
        case cyclopts.UnknownCommandError(unused_tokens=[argument, *_]):
            return _unknown_command(argument, arguments)
        case cyclopts.UnknownOptionError():
            return _unknown_option(error, arguments, name=name, see_help=see_help)
        case cyclopts.UnusedCliTokensError(unused_tokens=list(unused)):
            return InvalidRequest(f"too many arguments for {name}: {', '.join(map(repr, unused))}", hint=see_help)
        case cyclopts.MissingArgumentError(argument=cyclopts.Argument(name=missing)):
            if not missing.startswith("-"):
                return InvalidRequest(f"{name} needs {missing}", hint=see_help)
            hint = "give a duration, as in --wait 30s" if missing == "--wait" else see_help
            return InvalidRequest(f"{missing} needs a value", hint=hint, field=missing.lstrip("-"))
        case cyclopts.CoercionError(token=cyclopts.Token(keyword=str(option), value=value)) if error.target_type is int:
            return InvalidRequest(f"{option}: {value!r} is not a whole number", hint=see_help, field=option.lstrip("-"))
        case cyclopts.CoercionError(token=cyclopts.Token(keyword=str(option), value=value)) if (
            get_origin(error.target_type) is Literal
        ):
            choices = get_args(error.target_type)
            hint = f"use one of {', '.join(choices)}"
            if meant := closest(value, choices):
                hint = f"did you mean {meant}? The choices are {', '.join(choices)}"
            return InvalidRequest(f"{option}: {value!r} is unknown", hint=hint, field=option.lstrip("-"))
    return InvalidRequest(" ".join(str(error).split()).rstrip("."), hint=see_help)


def _has_own_option(arguments: Sequence[str], option: str) -> bool:
    """Return whether an option precedes the job's command, which may have one of the same name."""
    typed = with_globals_last(arguments)
    return any(argument.partition("=")[0] == option for argument in typed[: command_place(typed)])


def _unknown_command(argument: str, arguments: Sequence[str]) -> InvalidRequest:
    typed = with_globals_last(arguments)
    known = command_names(arguments)
    meant = f"gpulayer {found}" if (found := command_meant(typed)) else closest(argument, known)
    hint = instead_of_command(typed) or (f"did you mean {meant}?" if meant else f"commands: {', '.join(known)}")
    return InvalidRequest(f'unknown command "{argument}"', hint=hint)


def _unknown_option(error: UnknownOptionError, arguments: Sequence[str], *, name: str, see_help: str) -> InvalidRequest:
    """`name` is the command, such as `job list`."""
    option = (error.token.keyword or error.token.value).partition("=")[0]
    known = [each[2:] for argument in error.argument_collection for each in argument.names if each[:2] == "--"]
    meant = closest(option.lstrip("-"), known)
    if name == "serve":
        return unknown_option(option, with_globals_last(arguments), known)
    if name == "run" and (key := option.lstrip("-").replace("-", "_")) in ONLY_FOR_SUBMIT:
        return only_for_submit(key)
    hint = _OPTIONS_ELSEWHERE.get(option, "") if name in TAKE_A_COMMAND else ""
    hint = hint or (f"did you mean --{meant}?" if meant else see_help)
    return InvalidRequest(f"unknown option {option}", hint=hint, field=option.lstrip("-"))


def value_as_argument() -> InvalidRequest:
    return InvalidRequest(
        "secret set takes a name, --file and --json, but never the value, because ps and shell history show arguments",
        hint="run gpulayer secret set NAME and enter the value, or pipe it in",
    )


def closest(argument: str, known: Sequence[str]) -> str:
    """Return the known name that resembles the argument most, or an empty string."""
    return next(iter(difflib.get_close_matches(argument, known, n=1, cutoff=_NEAR)), "")
