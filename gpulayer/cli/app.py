"""Where the command line begins: which commands there are, and which module each is in.

Starting fast is part of the product, so nothing is imported here that the command at hand does not need: commands are
named by "module:function" and imported when they are asked for, and the lists of commands are printed from these
tables, without cyclopts (75 ms) or rich.
"""

from __future__ import annotations

import gc
import os
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING

from gpulayer import __version__
from gpulayer.cli import errors
from gpulayer.cli.argv import with_command_marked, with_globals_last
from gpulayer.cli.command_tree import COMMANDS, GROUPS

if TYPE_CHECKING:
    from cyclopts import App

HELP = """The hosts you have become one machine: services and batch jobs, kept running, found, explained.

Start a daemon with `gpulayer up`, hand it work with `gpulayer submit`, see all of it with `gpulayer status`.
JOB is a name, an id, or an unambiguous beginning of one; JOB.2 names a replica of it."""

_HELP_FLAGS = ("--help", "-h")


def make_app() -> App:
    """The command tree. Making it imports no command."""
    from cyclopts import App, Parameter

    from gpulayer.cli.help import Pages

    app = App(
        name="gpulayer",
        help=HELP,
        version=__version__,
        help_format="plaintext",
        help_formatter=Pages(),
        # A flag is given or left out; --no-X for each would only be more words to read.
        default_parameter=Parameter(negative=(), show_default=False),
        result_action="return_value",
    )
    for name, (where, _) in COMMANDS.items():
        app.command(where, name=name)
    for name, (line, commands) in GROUPS.items():
        group = App(name=name, help=line)
        for child, (where, _) in commands.items():
            group.command(where, name=child)
        app.command(group)
    return app


def __getattr__(name: str) -> object:
    """`app`, for tools that look for it by this name; made when asked for."""
    if name == "app":
        return make_app()
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def main(words: Sequence[str] | None = None) -> int:
    """Run one command and return its exit code. `words` are the arguments without the program's name.

    As the program itself (`words` left out) it ends the process, unless that was the daemon.
    """
    _occupy_standard_descriptors()
    given = _as_options(list(sys.argv[1:] if words is None else words))
    code = errors.guarded(given, lambda: _run(given))
    if words is None and given[:1] != ["up"]:
        # All is written by now. Taking down the interpreter in good order would be a tenth of what a command takes.
        sys.stderr.flush()
        os._exit(code)
    return code


def _occupy_standard_descriptors() -> None:
    """0, 1 and 2, where whoever started us closed them: the first file that we open would become stderr."""
    for descriptor in range(3):
        try:
            os.fstat(descriptor)
        except OSError:
            os.open(os.devnull, os.O_RDWR)  # the lowest free one, which is this
    for name, descriptor in (("stdout", 1), ("stderr", 2)):
        if getattr(sys, name) is None:
            setattr(sys, name, os.fdopen(descriptor, "w", closefd=False))


def _run(words: list[str]) -> int:
    # Nothing of what is imported from here to the command is ever garbage, and looking for some takes a tenth of the
    # time. On again where a command begins to work: connection.py, cli/commands/up.py, cli/commands/demo.py.
    gc.disable()
    page = _page_without_cyclopts(words)
    if page is not None:
        print(page)
        return 0
    tokens = with_command_marked(with_globals_last(words))
    code = make_app()(tokens, exit_on_error=False, print_error=False)
    return code if isinstance(code, int) else 0


def _as_options(words: list[str]) -> list[str]:
    """`gpulayer help [COMMAND]` and `gpulayer version`, as people try them."""
    if words[:1] == ["help"]:
        return [*words[1:], "--help"]
    return ["--version"] if words == ["version"] else words


def _page_without_cyclopts(words: list[str]) -> str | None:
    """What `gpulayer --version`, `gpulayer --help` and `gpulayer job --help` print."""
    if words == ["--version"]:
        return __version__
    asked = [word for word in words if word not in _HELP_FLAGS]
    if len(words) > 2 or len(asked) > 1 or (asked and (words[0] not in GROUPS)):
        return None
    from gpulayer.cli.help import group_page

    if asked:
        line, commands = GROUPS[asked[0]]
        rows = {name: words for name, (_, words) in commands.items()}
        return group_page(f"gpulayer {asked[0]} COMMAND", line, {"Commands": rows})
    rows = {name: line for name, (_, line) in COMMANDS.items()}
    rows |= {f"{group} {name}": words for group, (_, made) in GROUPS.items() for name, (_, words) in made.items()}
    options = {"--help, -h": "This page, or that of a command: gpulayer submit --help.", "--version": "The version."}
    return group_page("gpulayer COMMAND", HELP, {"Commands": rows, "Options": options})
