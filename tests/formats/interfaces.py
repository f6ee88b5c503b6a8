"""Describe the command line, the Python API and its result types as entries of the format lock."""

import inspect
import typing
from collections.abc import Iterator
from functools import cached_property
from typing import Any

import gpulayer
import gpulayer.types
from gpulayer.cli.app import make_app
from gpulayer.cli.command_tree import COMMANDS, GROUPS
from tests.formats.entry import Entry

_POSITIONAL = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
_PROTOCOLS = ("__enter__", "__aenter__", "__iter__", "__aiter__")


def cli() -> Iterator[Entry]:
    """Yield every command, and every spelling, choice and position of its arguments."""
    app = make_app()
    for command in [*COMMANDS, *(f"{group} {name}" for group, (_, names) in GROUPS.items() for name in names)]:
        yield Entry(command)
        apps = app.parse_commands(command.split())[1]
        with app.app_stack(apps):  # as in a real call, a command inherits the root's defaults
            arguments = apps[-1].assemble_argument_collection()
        for argument in arguments:
            kind = argument.field_info.kind
            keys = [f"{command} {name}" for name in argument.names if name.startswith("-")]
            if kind in _POSITIONAL:
                keys.append(f"{command} <{argument.index}>")
            elif kind == inspect.Parameter.VAR_POSITIONAL:
                keys = [f"{command} <rest>"]
            shape = "flag" if argument.is_flag() else "values" if argument.token_count()[1] else "value"
            default = argument.field_info.default
            if default is not inspect.Parameter.empty and default not in (None, False, (), ""):
                shape += f" = {default!r}"
            for key in keys:
                yield Entry(key, shape, command, argument.required and kind != inspect.Parameter.VAR_POSITIONAL)
                yield from (Entry(f"{key}={choice}") for choice in _choices(argument.hint))


def _choices(hint: Any) -> list[Any]:
    if typing.get_origin(hint) is typing.Literal:
        return list(typing.get_args(hint))
    return [choice for each in typing.get_args(hint) for choice in _choices(each)]


def python() -> Iterator[Entry]:
    """Yield every public function, class and member, with the position and default of each parameter."""
    for prefix, module in (("", gpulayer), ("aio.", gpulayer.aio)):
        for name in module.__all__:
            value = getattr(module, name)
            if inspect.isclass(value):
                yield from _class(prefix + name, value)
            elif callable(value):
                yield from _function(prefix + name, value)


def result_types() -> Iterator[Entry]:
    """Yield every name of `gpulayer.types`, and every key with whether a result always has it."""
    for name in gpulayer.types.__all__:
        kind = getattr(gpulayer.types, name)
        yield Entry(name)
        for key in kind.__annotations__:
            yield Entry(f"{name}.{key}", "optional" if key in kind.__optional_keys__ else "always")


def _class(key: str, kind: type) -> Iterator[Entry]:
    own = [each for each in kind.__mro__ if each.__module__.startswith("gpulayer.")]
    if hasattr(kind, "__struct_fields__") or any({"__init__", "__new__"} & vars(each).keys() for each in own):
        yield from _function(key, kind)
    else:
        yield Entry(key)
    if issubclass(kind, BaseException):
        yield from (Entry(f"{key} is {base.__name__}") for base in kind.__mro__[1:-3])
    for name in {name for each in own for name in (*vars(each), *inspect.get_annotations(each))}:
        if not name.startswith("_") or name in _PROTOCOLS:
            member = inspect.getattr_static(kind, name, None)
            is_method = callable(member) and not isinstance(member, property | cached_property | type)
            yield from _function(f"{key}.{name}", member) if is_method else [Entry(f"{key}.{name}", "attribute")]


def _function(key: str, function: Any) -> Iterator[Entry]:
    yield Entry(key, "async" if inspect.iscoroutinefunction(function) else "")
    parameters = [each for each in inspect.signature(function).parameters.values() if each.name != "self"]
    for position, each in enumerate(parameters):
        if each.kind in (each.VAR_POSITIONAL, each.VAR_KEYWORD):
            yield Entry(f"{key}({'*' if each.kind == each.VAR_POSITIONAL else '**'})")
            continue
        has_default = each.default is not each.empty
        yield Entry(f"{key}({each.name})", f"= {each.default!r}" if has_default else "", key, not has_default)
        if each.kind in _POSITIONAL:
            yield Entry(f"{key}({position})", each.name)
