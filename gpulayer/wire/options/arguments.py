"""Check the type of a Python argument. The model validates its value."""

from collections.abc import Iterable, Mapping
from typing import Any, Protocol, TypeAlias

from msgspec import Struct

from gpulayer.model.errors import InvalidRequest
from gpulayer.model.jobs.declarations import OPTIONS
from gpulayer.model.jobs.variables import sorted_pairs
from gpulayer.model.units import parse_size

_SHOWN_CHARS_MAX = 80


def text(key: str, value: Any) -> str:
    if not isinstance(value, str):
        raise wrong(key, value, "a string", quoting_hint(value))
    return value


def text_pairs(key: str, mapping: Any) -> tuple[tuple[str, str], ...]:
    """Return the items of a mapping of strings, sorted by name."""
    if not isinstance(mapping, Mapping):
        raise wrong(key, mapping, "a dict of strings", f'use a dict such as {key}={{"NAME": "value"}}')
    for name, value in mapping.items():
        if not isinstance(name, str):
            raise wrong(f"{key}: the name", name, "a string", quoting_hint(name))
        if not isinstance(value, str):
            raise wrong(f"{key}[{name!r}]", value, "a string", quoting_hint(value))
    return sorted_pairs(mapping)


def texts(key: str, value: Any, what: str, example: str) -> tuple[str, ...]:
    """Accept one string or several. `what` and `example` describe one of them in errors."""
    if isinstance(value, str):
        return (value,)
    if isinstance(value, bytes | Mapping) or not isinstance(value, Iterable):
        raise wrong(key, value, f"{what} or a list of them", f"use a value such as {key}={example}")
    return tuple(text(key, each) for each in value)


def flag(key: str, value: Any, help: str) -> bool:
    if not isinstance(value, bool):
        raise wrong(key, value, "True or False", f"it sets {help[0].lower()}{help[1:-1]}")
    return value


def whole(key: str, value: Any) -> int:
    if isinstance(value, bool) or not isinstance(value, int):
        raise wrong(key, value, "a whole number", f"use a number such as {key}=2")
    return value


def quantity(key: str, value: Any) -> int | float | str:
    """Accept a number, or a string that the model will parse as one."""
    if isinstance(value, bool) or not isinstance(value, int | float | str):
        raise wrong(key, value, "a number", f"use a number such as {key}=2 or {key}=0.5")
    return value


def seconds(key: str, value: Any) -> float:
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise wrong(key, value, "a number of seconds", f"use a number such as {key}=90")
    return value


def size_mib(key: str, value: Any) -> int:
    if not isinstance(value, str):
        raise wrong(key, value, "a size", f'use a string with a unit, such as {key}="24GiB"')
    return parse_size(value, key)


def wrong(key: str, value: Any, wanted: str, hint: str) -> InvalidRequest:
    shown = repr(value)
    shown = shown if len(shown) <= _SHOWN_CHARS_MAX else shown[: _SHOWN_CHARS_MAX - 1] + "…"
    return InvalidRequest(f"{key}: {shown} is not {wanted}", hint=hint, field=key)


def quoting_hint(value: Any) -> str:
    return f'use "{value}"' if isinstance(value, int | float) else "pass a str"


class _HasId(Protocol):
    @property
    def id(self) -> str: ...


JobName: TypeAlias = str | _HasId
"""A job's name or id, or a job that a client returned."""


def job_names(key: str, jobs: JobName | Iterable[JobName]) -> tuple[str, ...]:
    several = jobs if isinstance(jobs, Iterable) and not isinstance(jobs, str | bytes) else [jobs]
    return texts(key, [getattr(each, "id", each) for each in several], "a job", '"prepare"')


class Retry(Struct, frozen=True, kw_only=True):
    """How often a replica is placed again after its node was lost; `max_attempts=0`: never. Raises InvalidRequest."""

    max_attempts: int

    def __post_init__(self) -> None:
        if not 0 <= whole("max_attempts", self.max_attempts) <= _ATTEMPTS_MAX:
            raise InvalidRequest(
                f"max_attempts: {self.max_attempts} is not between 0 and {_ATTEMPTS_MAX}",
                hint="use a value such as gl.Retry(max_attempts=3)",
            )


_ATTEMPTS_MAX = int(OPTIONS["retry_max_attempts"].most)


def key_value(what: str, text: str) -> tuple[str, str]:
    """Split `K=V`."""
    key, separator, value = text.partition("=")
    if not separator or not key:
        raise InvalidRequest(f"{what}: {text!r} is not K=V", hint=f"use a form such as --{what} zone=a", field=what)
    return key, value
