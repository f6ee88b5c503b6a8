"""Read the output of a program in probes/. Pure."""

import json
from collections.abc import Iterable
from contextlib import suppress

import msgspec


def read_facts[T: msgspec.Struct](kind: type[T], lines: Iterable[str | bytes]) -> T:
    """Merge the lines that are valid facts. A driver may print anything in between."""
    facts = kind()
    merged = dict[str, object]()
    for line in lines:
        with suppress(ValueError, TypeError, RecursionError, msgspec.ValidationError):
            more = {**merged, **json.loads(line)}
            facts = msgspec.convert(more, kind)
            merged = more
    return facts
