"""Declare, on a command's function, the parts of its help that its docstring and signature cannot hold."""

from collections.abc import Callable, Mapping

from msgspec import Struct

from gpulayer.cli.command_tree import COMMANDS, GROUPS, function_at

_DECLARED: dict[Callable[..., object], Help] = {}


class Help(Struct, frozen=True, kw_only=True):
    """A decorator that leaves its function unchanged."""

    examples: Mapping[str, str]
    """Each purpose, with the line to type. A test parses every line."""
    arguments: str = "[ARGS]"
    """The optional or repeated arguments, which cyclopts shows only as ARGS."""
    common_options: str = ""
    """The options that `-h` shows, if there are too many to show all."""
    sections: Mapping[str, str] = {}
    """The command's own options in `--help`, by title. A job option declares its section as `group`."""

    def __call__[Command: Callable[..., object]](self, function: Command) -> Command:
        _DECLARED[function] = self
        return function


def help_of(command: str) -> Help:
    """Import a command such as `job list`, and return its declaration."""
    noun, _, verb = command.rpartition(" ")
    where, _ = GROUPS[noun][1][verb] if noun else COMMANDS[verb]
    return _DECLARED[function_at(where)]
