"""Present the commands to cyclopts, which asks for each as the attribute `MODULE__FUNCTION` of this module."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Annotated, Any, get_args, get_origin, get_type_hints

import cyclopts

from gpulayer.cli.command_tree import function_at
from gpulayer.cli.connection import Connection
from gpulayer.cli.parameter import Parameter


@cyclopts.Parameter(name="*", group=cyclopts.Group("Connection", sort_key=100))
@dataclass(frozen=True)
class _ConnectionOptions(Connection):
    """The defaults are $GPULAYER_URL, then this user's local daemon, then the cluster that this user is logged in
    to."""

    url: Annotated[
        str | None,
        cyclopts.Parameter(
            help="https://HOST:7450, http://127.0.0.1:7450 or unix:///path/gpulayer.sock ($GPULAYER_URL)."
        ),
    ] = None
    token: Annotated[str | None, cyclopts.Parameter(help="API token ($GPULAYER_TOKEN).")] = None
    data_dir: Annotated[
        str | None, cyclopts.Parameter(help="Data directory of the daemon on this host ($GPULAYER_DATA_DIR).")
    ] = None


def import_path(where: str) -> str:
    """Return the path from which cyclopts imports the command that the command table has at `where`."""
    return f"{__name__}:{re.sub('[.:]', '__', where)}"


def __getattr__(name: str) -> Callable[..., Any]:
    module, _, function = name.rpartition("__")
    if not module or not function:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    command = function_at(f"{module.replace('__', '.')}:{function}")

    def run(*arguments: Any, **options: Any) -> Any:
        return command(*arguments, **options)

    hints = get_type_hints(command, include_extras=True)
    declared = inspect.signature(command).parameters.values()
    parameters = [_translated(each.replace(annotation=hints[each.name])) for each in declared]
    run.__name__, run.__doc__ = command.__name__, command.__doc__
    run.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
    run.__annotations__ = {each.name: each.annotation for each in parameters}
    return run


def _translated(parameter: inspect.Parameter) -> inspect.Parameter:
    if parameter.annotation is Connection:
        return parameter.replace(annotation=_ConnectionOptions, default=_ConnectionOptions())
    if get_origin(parameter.annotation) is not Annotated:
        return parameter
    kind, *notes = get_args(parameter.annotation)
    notes = [cyclopts.Parameter(**each.settings) if isinstance(each, Parameter) else each for each in notes]
    return parameter.replace(annotation=Annotated[(kind, *notes)])
