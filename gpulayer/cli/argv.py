"""Rearrange the arguments before cyclopts parses them.

`gpulayer --url U job list` means `gpulayer job list --url U`. After `submit`, the first argument that is not an option
starts the job's command, whose options must not be parsed as ours.
"""

from __future__ import annotations

import os
from collections.abc import Sequence

from gpulayer.cli.command_tree import GROUPS
from gpulayer.model.errors import InvalidRequest

GLOBALS = ("--url", "--token", "--data-dir")
# Long enough to download and load a large model.
APPLY_WAIT = "1h"

# The options of submit that take no value. A test compares this with submit's signature.
SUBMIT_FLAGS = frozenset(
    (
        "--service",
        "--no-port",
        "--expose",
        "--public",
        "--private",
        "--shared",
        "--exclusive",
        "--keep-prefix",
        "--preemptible",
        "--interactive",
        "--slurm",
        "--keep-warm",
        "--no-move",
        "--movable",
        "--detach",
        "--dry-run",
        "--json",
        "--help",
        "-h",
        "--version",
    )
)
# Docker's spellings of --interactive.
_TERMINAL_FLAGS = ("-it", "-ti", "-i", "-t")
# With one of these, the user has decided about the job's GPUs, or a job file may have.
_MAY_ASK_FOR_GPUS = ("--gpus", "--exclusive", "--file")
_PROMPTS = ("sh", "bash", "dash", "zsh", "fish", "ksh", "csh", "tcsh", "python", "ipython")


def with_globals_last(arguments: Sequence[str]) -> list[str]:
    """Move connection options that precede the command behind it."""
    moved: list[str] = []
    rest = list(arguments)
    while rest:
        if rest[0] in GLOBALS and len(rest) > 1:
            moved += rest[:2]
            del rest[:2]
        elif rest[0].startswith(tuple(name + "=" for name in GLOBALS)):
            moved.append(rest.pop(0))
        else:
            break
    is_nested = len(rest) > 1 and rest[0] in GROUPS and not rest[1].startswith("-")
    named = 2 if is_nested else min(1, len(rest))
    return rest[:named] + moved + rest[named:]


def with_command_marked(arguments: Sequence[str]) -> list[str]:
    """Insert `--` before the job's command in a submit, if it is missing, and spell out -it."""
    if list(arguments[:1]) == ["sbatch"] and list(arguments[1:2]) not in (["--help"], ["-h"]):
        return ["sbatch", "--", *arguments[1:]]  # it parses all of its arguments
    if not arguments or arguments[0] != "submit":
        return list(arguments)
    place = command_place(arguments)
    options, command = [each for each in arguments[:place] if each not in _TERMINAL_FLAGS], list(arguments[place:])
    if len(options) < place and "--interactive" not in options:
        options.insert(1, "--interactive")
    return options + (command if command[:1] in ([], ["--"]) else ["--", *command])


def misplaced_gpus_note(arguments: Sequence[str]) -> str:
    """Return a note if a submit without `--` has --gpus only in the job's command, and else an empty string."""
    if not arguments or arguments[0] != "submit":
        return ""
    place = command_place(arguments)
    names = [argument.partition("=")[0] for argument in arguments]
    own, command = names[:place], names[place:]
    if "--gpus" not in command or command[0] == "--":
        return ""
    if any(name in own for name in _MAY_ASK_FOR_GPUS):
        return ""
    program = arguments[place]
    return (
        f"note: --gpus follows the command, so {program} gets it as an argument and the job has no GPU; for a GPU, "
        f"write submit --gpus N {program} …; if it is meant for {program}, write submit -- {program} …"
    )


def with_wait_limit(arguments: Sequence[str]) -> list[str]:
    """Give the --wait of `apply` its default, unless a duration follows it."""
    found = list(arguments)
    if found[:1] == ["apply"] and "--wait" in found:
        place = found.index("--wait")
        following = "".join(found[place + 1 : place + 2])
        if not following or following.startswith("-") or os.path.exists(following):
            found[place] = f"--wait={APPLY_WAIT}"
    return found


def command_place(arguments: Sequence[str]) -> int:
    """Return the index at which submit's options end: that of `--` or of the command, or the length."""
    place = 1
    while place < len(arguments):
        argument = arguments[place]
        if argument == "--" or not argument.startswith("-") or argument == "-":
            return place
        # An unknown flag such as -d must not swallow the next option, whose value would become the command.
        is_before_option = "".join(arguments[place + 1 : place + 2]).startswith("--") and arguments[place + 1] != "--"
        is_flag = argument in SUBMIT_FLAGS or argument in _TERMINAL_FLAGS
        place += 1 if is_flag or "=" in argument or is_before_option else 2
    return len(arguments)


def is_attached_batch(arguments: Sequence[str]) -> bool:
    """Return whether exit codes below 125 are another program's: for an attached batch, and a session in a replica.

    A job file is not considered, although it may describe a service.
    """
    options = with_globals_last(arguments)
    if not options or options[0] != "submit":
        return options[:2] in (["job", "exec"], ["job", "shell"], ["job", "attach"])
    own = options[1 : command_place(options)]
    return not {"--service", "--detach", "--dry-run", "--help", "-h", "--version"} & {
        argument.partition("=")[0] for argument in own
    }


def is_prompt(command: Sequence[str]) -> bool:
    """Return whether a job's command is a shell or an interpreter without a script."""
    program = "".join(command[:1]).rpartition("/")[2].rstrip("0123456789.")
    return program in _PROMPTS and all(each.startswith("-") for each in command[1:])


def key_value(what: str, text: str) -> tuple[str, str]:
    """Split `K=V`."""
    key, separator, value = text.partition("=")
    if not separator or not key:
        raise InvalidRequest(f"{what}: {text!r} is not K=V", hint=f"use a form such as --{what} zone=a", field=what)
    return key, value
