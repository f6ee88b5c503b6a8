"""Parse an ordinary `gpulayer submit` without cyclopts, whose import would double the time until the job starts.

Anything unusual is left to cyclopts, which therefore prints all help and reports all errors.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Literal, get_args, get_origin

from gpulayer.cli.argv import GLOBALS
from gpulayer.cli.daemon_choice import DaemonChoice
from gpulayer.cli.job_options import FLAGS, REPEATED
from gpulayer.cli.submission import submit

_CONNECTION = tuple(option[2:].replace("-", "_") for option in GLOBALS)
_OWN = {key: submit.__annotations__[key] for key in submit.__kwdefaults__ or ()}
TYPES: Mapping[str, Any] = {
    **{key: hint if hint is bool else get_args(hint)[0] for key, hint in _OWN.items()},  # the others are `X | None`
    **dict.fromkeys(_CONNECTION, str),
    **{key: flag.type for key, flag in FLAGS.items()},
}


def parse(arguments: Sequence[str]) -> tuple[list[str], dict[str, Any]] | None:
    """Return the arguments of `submit` for `OPTION… -- COMMAND…`, or None if cyclopts must parse them."""
    options: dict[str, Any] = {}
    rest = iter(arguments)
    for argument in rest:
        if argument == "--":
            break
        name, equals, text = argument.partition("=")
        key = name[2:].replace("-", "_")
        kind = TYPES.get(key) if name.startswith("--") and "_" not in name else None
        if kind is bool:
            value: object = None if equals else True
        else:
            value = _value(kind, text if equals else next(rest, ""))
        if value is None or (key in options and kind != REPEATED):
            return None
        options[key] = (*options.get(key, ()), value) if kind == REPEATED else value
    connection = DaemonChoice(**{key: options.pop(key) for key in _CONNECTION if key in options})
    return list(rest), options | {"connection": connection}


def _value(kind: Any, text: str) -> str | int | None:
    # cyclopts gives a meaning to a leading hyphen, to JSON, and to the spellings of None.
    if not text.strip() or text.lstrip()[0] in "-[{" or text.lower() in ("none", "null"):
        return None
    if kind is int:
        return int(text) if text.isascii() and text.isdigit() and len(text) < 10 else None
    is_valid = text in get_args(kind) if get_origin(kind) is Literal else kind in (str, REPEATED)
    return text if is_valid else None
