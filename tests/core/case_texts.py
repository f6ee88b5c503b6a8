"""Render a table of cases as one text, for comparison with a file in __snapshots__.

After a change, run pytest on the test file with `--snapshot-update`, and read the difference as a user would.
"""

from collections.abc import Iterator, Mapping

from msgspec import NODEFAULT, Struct
from msgspec.structs import fields
from syrupy.extensions.single_file import SingleFileSnapshotExtension, WriteMode

from gpulayer.model.errors import GpulayerError


class TextFile(SingleFileSnapshotExtension):
    file_extension = "txt"
    _write_mode = WriteMode.TEXT


def check_cases(snapshot, cases):
    """Compare the results, by the name of their case, with the test's snapshot. A list gets a line for each item."""
    lines = []
    for name, result in cases.items():
        items = list(result) if isinstance(result, list | Iterator) else [result]
        lines.append(f"{name}:")
        lines += [f"    {item if item and isinstance(item, str) else shown(item)}" for item in items or ["(nothing)"]]
    assert "\n".join(lines) + "\n" == snapshot.use_extension(TextFile)


def shown(value):
    """Return a value's `repr`, without fields that have their default, and with sets in order."""
    if isinstance(value, Struct):
        pairs = [(each, getattr(value, each.name)) for each in fields(value)]
        given = [f"{each.name}={shown(found)}" for each, found in pairs if found != _default(each)]
        return f"{type(value).__name__}({', '.join(given)})"
    if isinstance(value, set | frozenset):
        return "{" + ", ".join(sorted(map(shown, value))) + "}"
    if isinstance(value, list | tuple):
        name = type(value).__name__ if hasattr(value, "_fields") else ""
        return f"{name}[{', '.join(map(shown, value))}]"
    return repr(value)


def _default(field):
    return field.default if field.default_factory is NODEFAULT else field.default_factory()


def tried(function, *arguments, **options):
    """Return the result of a call, or the error as a user sees it."""
    try:
        return function(*arguments, **options)
    except GpulayerError as error:
        field = f" in {error.field}" if error.field else ""
        return [f"{error.code}{field}: {error.message}", f"hint: {error.hint}"]


def differences(before, after, path=""):
    """Return a line for each field that differs."""
    if before == after:
        return []
    if isinstance(before, Struct) and type(before) is type(after):
        parts = [(name, getattr(before, name), getattr(after, name)) for name in before.__struct_fields__]
    elif isinstance(before, Mapping) and isinstance(after, Mapping):
        parts = [(key, before.get(key), after.get(key)) for key in sorted({*before, *after})]
    elif isinstance(before, tuple) and isinstance(after, tuple) and len(before) == len(after):
        parts = list(zip(range(len(before)), before, after, strict=True))
    else:
        return [f"{path.removeprefix('.')} = {shown(after)}"]
    return [line for name, old, new in parts for line in differences(old, new, f"{path}.{name}")]


def effects(rule, state, command):
    """Return a command's result, its events and its changes to the state."""
    applied = rule(state, command)
    events = [(each.kind, each.text, each.job, each.replica, each.node, each.data) for each in applied.events]
    lines = ["event: " + " | ".join(str(part) for part in event if part not in ("", None, ())) for event in events]
    return [applied.result, *lines, *differences(state, applied.state)]
