"""Parse an ordinary command line without cyclopts, whose import would double the time that a command takes.

Anything unusual is left to cyclopts, which therefore prints all help and reports all errors.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, NamedTuple, Union, get_args, get_origin, get_type_hints

from gpulayer.cli.argv import GLOBALS
from gpulayer.cli.command_tree import COMMANDS, GROUPS, function_at
from gpulayer.cli.connection import Connection
from gpulayer.cli.parameter import Parameter

_REPEATED = tuple[str, ...]
_OF_CONNECTION = {option: option[2:].replace("-", "_") for option in GLOBALS}
# The settings of a Parameter that are understood here, or that concern only the help.
_KNOWN_SETTINGS = frozenset(("name", "negative", "help", "metavar", "show", "show_default"))
_HAS_VAR_POSITIONAL = 0x04  # inspect.CO_VARARGS; importing that module takes a tenth of a command's time


class Call(NamedTuple):
    command: Callable[..., Any]
    arguments: list[str]
    options: dict[str, Any]


class Syntax(NamedTuple):
    """What this module can parse of a command. A type of None is left to cyclopts."""

    command: Callable[..., Any]
    options: Mapping[str, tuple[str, Any]]
    """The parameter and its type, by spelling."""
    positional: Sequence[Any] = ()
    required: int = 0
    rest: Any = None
    """The type of any further arguments."""
    required_options: frozenset[str] = frozenset()
    has_connection: bool = True


def parse(tokens: Sequence[str]) -> Call | None:
    """Return the call that a command line asks for, or None if cyclopts must parse it."""
    name, where, rest = _command_in(tokens)
    if where is None or (syntax := syntax_of(name, where)) is None:
        return None
    arguments: list[str] = []
    options: dict[str, Any] = {}
    remaining = iter(rest)
    for token in remaining:
        if token == "--" and len(arguments) >= len(syntax.positional) and syntax.rest is str:
            arguments += remaining
        elif token.startswith("-"):
            if not _add_option(syntax, token, remaining, options):
                return None
        else:
            kind = syntax.positional[len(arguments)] if len(arguments) < len(syntax.positional) else syntax.rest
            if kind is not str or _value(str, token) is None:
                return None
            arguments.append(token)
    if len(arguments) < syntax.required or not syntax.required_options <= options.keys():
        return None
    if syntax.has_connection:
        options["connection"] = Connection(**{key: options.pop(key, None) for key in _OF_CONNECTION.values()})
    return Call(syntax.command, arguments, options)


def _command_in(tokens: Sequence[str]) -> tuple[str, str | None, Sequence[str]]:
    """Return the command's name, its place in the command table, and its arguments."""
    first, second = (*tokens, "", "")[:2]
    if first in GROUPS and second in GROUPS[first][1]:
        return f"{first} {second}", GROUPS[first][1][second][0], tokens[2:]
    return first, COMMANDS[first][0] if first in COMMANDS else None, tokens[1:]


def _add_option(syntax: Syntax, token: str, remaining: Iterator[str], options: dict[str, Any]) -> bool:
    spelling, equals, text = token.partition("=")
    key, kind = syntax.options.get(spelling, ("", None))
    if kind is bool:
        value: object = None if equals else True
    else:
        value = _value(kind, text if equals else next(remaining, ""))
    if value is None or (key in options and kind != _REPEATED):
        return False
    options[key] = (*options.get(key, ()), value) if kind == _REPEATED else value
    return True


def _value(kind: Any, text: str) -> str | int | None:
    # cyclopts gives a meaning to a leading hyphen, to JSON, and to the spellings of None.
    if not text.strip() or text.lstrip()[0] in "-[{" or text.lower() in ("none", "null"):
        return None
    if kind is int:
        return int(text) if text.isascii() and text.isdigit() and len(text) < 10 else None
    is_valid = text in get_args(kind) if get_origin(kind) is Literal else kind in (str, _REPEATED)
    return text if is_valid else None


def syntax_of(name: str, where: str) -> Syntax | None:
    if name == "submit":
        from gpulayer.cli.jobs.job_options import FLAGS
        from gpulayer.cli.jobs.submission import submit

        return _syntax_with_job_options(submit, FLAGS)
    if name == "run":
        from gpulayer.cli.run.command import run
        from gpulayer.cli.run.options import JOB_FLAGS

        return _syntax_with_job_options(run, JOB_FLAGS)
    command = function_at(where)
    if hasattr(command, "__signature__"):  # it has the job options, and has imported cyclopts to declare them
        return None
    code = command.__code__
    hints = get_type_hints(command, include_extras=True)
    positional = code.co_varnames[: code.co_argcount]
    keywords = code.co_varnames[code.co_argcount : code.co_argcount + code.co_kwonlyargcount]
    rest = code.co_varnames[code.co_argcount + code.co_kwonlyargcount] if code.co_flags & _HAS_VAR_POSITIONAL else None
    options = _connection_options() if "connection" in keywords else {}
    for key in keywords:
        kind, names = _described(hints[key])
        options |= dict.fromkeys(names or [_spelled(key)], (key, kind))
    return Syntax(
        command,
        options,
        positional=[_described(hints[key])[0] for key in positional],
        required=len(positional) - len(command.__defaults__ or ()),
        rest=None if rest is None else _described(hints[rest])[0],
        required_options=frozenset(keywords) - (command.__kwdefaults__ or {}).keys(),
        has_connection="connection" in keywords,
    )


def _syntax_with_job_options(command: Callable[..., Any], flags: Mapping[str, Any]) -> Syntax:
    kinds = {key: _described(command.__annotations__[key])[0] for key in command.__kwdefaults__ or ()}
    kinds |= {key: flag.type for key, flag in flags.items()}
    options = {_spelled(key): (key, kind) for key, kind in kinds.items()}
    return Syntax(command, options | _connection_options(), rest=str)


def _connection_options() -> dict[str, tuple[str, Any]]:
    return {option: (key, str) for option, key in _OF_CONNECTION.items()}


def _spelled(key: str) -> str:
    return "--" + key.replace("_", "-")


def _described(hint: Any) -> tuple[Any, Sequence[str]]:
    """Return a parameter's type without None, and its spellings if it has been given any."""
    names: Sequence[str] = ()
    if get_origin(hint) is Annotated:
        hint, *notes = get_args(hint)
        for note in notes:
            if not isinstance(note, Parameter) or not note.settings.keys() <= _KNOWN_SETTINGS:
                return None, ()
            name = note.settings.get("name", names)
            names = [name] if isinstance(name, str) else name
    if get_origin(hint) in (Union, UnionType):
        kinds = [each for each in get_args(hint) if each is not NoneType]
        hint = kinds[0] if len(kinds) == 1 else None
    return hint, names
