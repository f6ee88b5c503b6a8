"""The entry point of the command line.

For a fast start, only the requested command is imported.
"""

import gc
import os
import sys
from collections.abc import Mapping, Sequence
from itertools import takewhile

lazy from cyclopts import App, Parameter

from gpulayer import __version__
from gpulayer.cli import errors
from gpulayer.cli.argv import misplaced_gpus_note, with_command_marked, with_globals_last, with_wait_limit
from gpulayer.cli.command_tree import COMMANDS, GROUPS, SLURM_COMMAND, function_at, import_path
from gpulayer.system.host import needs_linux
lazy from gpulayer.cli.connection import Connection
lazy from gpulayer.cli.help import command_lists
lazy from gpulayer.cli.help.command_page import full_page, short_page
lazy from gpulayer.cli.named_options import with_named_options
lazy from gpulayer.cli.render import note
lazy from gpulayer.cli.run.revival import check_own_daemon
lazy from gpulayer.system.windows_console import prepare_streams

_HELP_FLAGS = ("--help", "-h")
# These report on a daemon, or work on a stopped one, so they never start the user's own.
_START_NO_DAEMON = ("status", "doctor", "systemd", "demo", "login", "logout", "cluster status", "cluster recover")


def make_app(*tokens: str) -> App:
    """Build the command tree. With the `tokens` of a command line, leave out what they do not name, to save time."""
    app = App(
        name="gpulayer",
        version=__version__,
        help_format="plaintext",
        # No --no-X variants, which would only lengthen the help.
        default_parameter=Parameter(negative=(), show_default=False),
        result_action="return_value",
    )
    first, second = [*tokens, "", ""][:2]
    names = [*COMMANDS, *GROUPS]
    for name in [first] if first in names else names:
        if name in COMMANDS:
            _add_commands(app, {name: COMMANDS[name]}, first, tokens)
            continue
        line, commands = GROUPS[name]
        group = App(name=name, help=line)
        _add_commands(group, commands, second if name == first else "", tokens)
        app.command(group)
    return app


def _add_commands(app: App, commands: Mapping[str, tuple[str, str]], chosen: str, tokens: Sequence[str]) -> None:
    if chosen in commands:
        where, _ = commands[chosen]
        app.command(with_named_options(function_at(where), tokens), name=chosen)
        return
    for name, (where, _) in commands.items():
        app.command(import_path(where), name=name)  # cyclopts imports it at its first use


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one command and return its exit code. `arguments` are the arguments without the program name.

    If `arguments` is omitted, the process exits directly, except for the daemon.
    """
    _occupy_standard_descriptors()
    if sys.platform == "win32":
        prepare_streams()
    given = _as_options(list(sys.argv[1:] if arguments is None else arguments))
    code = errors.guarded(given, lambda: _run(given))
    if arguments is None and given[:1] != ["up"]:
        # All output has been written, and an orderly interpreter shutdown would add a tenth to the command's time.
        sys.stderr.flush()
        os._exit(code)
    return code


def _occupy_standard_descriptors() -> None:
    """Open /dev/null on any closed standard descriptor, so that no file that is opened later becomes stderr."""
    for descriptor in range(3):
        try:
            os.fstat(descriptor)
        except OSError:
            os.open(os.devnull, os.O_RDWR)  # gets the lowest free descriptor, which is this one
    for name, descriptor in (("stdout", 1), ("stderr", 2)):
        if getattr(sys, name) is None:
            setattr(sys, name, os.fdopen(descriptor, "w", closefd=False))


def _run(arguments: list[str]) -> int:
    # Imports create no garbage, and collecting during them takes a tenth of the time. Commands enable the collector
    # again when they start to work.
    gc.disable()
    if len(arguments) > 1 and arguments[0] == "--slurm-command":  # its arguments follow Slurm's rules, not ours
        if sys.platform != "linux":
            raise needs_linux("a stand-in for a Slurm command")
        _check_own_daemon_at_first_use(may_start=True)
        return int(function_at(SLURM_COMMAND)(arguments[1], arguments[2:]))
    if arguments == ["--version"]:
        print(__version__)
        return 0
    typed = with_globals_last(arguments)
    tokens = with_wait_limit(with_command_marked(typed))
    if (page := help_page(tokens)) is not None:
        print(page)
        return 0
    # Only here is it known whether the user has typed the `--`.
    if misplaced := misplaced_gpus_note(typed):
        note(misplaced)
    _check_own_daemon_at_first_use(may_start=_may_start_daemon(tokens))
    code = make_app(*tokens)(tokens, exit_on_error=False, print_error=False)
    return code if isinstance(code, int) else 0


def _check_own_daemon_at_first_use(*, may_start: bool) -> None:
    def check(connection: Connection) -> None:
        check_own_daemon(connection, may_start=may_start)

    if sys.platform == "linux":
        Connection.before_first_use = check


def _may_start_daemon(tokens: Sequence[str]) -> bool:
    own = list(takewhile(lambda token: token != "--", tokens))
    command = " ".join(own[:2] if own and own[0] in GROUPS else own[:1])
    return command not in _START_NO_DAEMON and "--dry-run" not in own


def _as_options(arguments: list[str]) -> list[str]:
    """Translate `gpulayer help [COMMAND]` and `gpulayer version` to the corresponding options."""
    if arguments[:1] == ["help"]:
        return [*arguments[1:], "--help"]
    return ["--version"] if arguments == ["version"] else arguments


def help_page(tokens: Sequence[str]) -> str | None:
    """Return the help that a command line asks for, or None if it asks for none."""
    # What follows `--` belongs to the job's command.
    own = list(takewhile(lambda token: token != "--", tokens))
    first, second = [*own, "", ""][:2]
    is_only_a_noun = len(tokens) == 1 and first in GROUPS
    if tokens and not is_only_a_noun and not any(flag in own for flag in _HELP_FLAGS):
        return None
    if first in COMMANDS:
        command = first
    elif first not in GROUPS:
        return command_lists.top_page()
    elif second in GROUPS[first][1]:
        command = f"{first} {second}"
    else:
        return command_lists.noun_page(first)
    return full_page(make_app(), command) if "--help" in own else short_page(make_app(), command)
