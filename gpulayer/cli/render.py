"""Format output: tables that fit the terminal, plain lines, and JSON."""

from __future__ import annotations

import json
import sys
import time
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, NamedTuple, TypedDict

from gpulayer.model.errors import escaped
from gpulayer.model.units import format_duration

if TYPE_CHECKING:
    from gpulayer.wire.api.jobs import ExitJson, JobFields, JobJson, ReasonJson
    from gpulayer.wire.api.node_types import NodeDevice, NodeFields
    from gpulayer.wire.api.responses.explain import NodeRefusal

_GAP = "  "
# No column is narrowed below this. The line wraps instead.
_LAST_WIDTH_MIN = 12
# Optional columns are hidden to give the last column this much room.
_LAST_WIDTH_WANTED = 28
_REFUSING_NODES_NAMED_MAX = 5
# The width for a file or a pipe.
_WIDTH_OTHERWISE = 80
_NOTE_INDENT = "    "
# A prefix such as `GPU-8f2a6c1e` distinguishes thousands of devices.
_UUID_BEGINNING = 12
_DEVICE_WIDTH_MAX = 16


def print_line(text: str = "") -> None:
    """Print a line on stdout without flushing. `print_now` flushes."""
    sys.stdout.write(text + "\n")


def print_now(text: str) -> None:
    sys.stdout.write(text + "\n")
    sys.stdout.flush()


def note(text: str) -> None:
    """Print a progress line on stderr, so that stdout holds only the result."""
    sys.stdout.flush()
    sys.stderr.write(text + "\n")
    sys.stderr.flush()


def print_json(document: object, *, indent: int | None = 2) -> None:
    """Print a JSON document. With `indent=None` it is one line, and is flushed."""
    # JSON is UTF-8. In any other locale, only its ASCII subset is valid.
    is_utf8 = sys.stdout.encoding.lower() in ("utf-8", "utf8")
    sys.stdout.write(json.dumps(document, ensure_ascii=not is_utf8, indent=indent) + "\n")
    if indent is None:
        sys.stdout.flush()


def clean(text: object) -> str:
    """Escape control characters, so that untrusted text is safe on one terminal line."""
    return escaped(str(text))


def ago(at_utc: float | None) -> str:
    """Format an age, or `-` for None."""
    return "-" if at_utc is None else format_duration(max(0.0, round(time.time() - at_utc)))


def utc(at_utc: float) -> str:
    """Format a time as ISO 8601 with milliseconds."""
    whole = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(at_utc))
    return f"{whole}.{int(at_utc % 1 * 1000):03d}Z"


def pairs(**fields: object) -> str:
    """Format fields as `state=ready node=n1`, omitting None."""
    return " ".join(f"{key}={clean(value)}" for key, value in fields.items() if value is not None)


class Row(NamedTuple):
    """A table row, with notes that are printed below it."""

    cells: Sequence[object]
    notes: Sequence[str] = ()


def print_table(
    headers: Sequence[str],
    rows: Sequence[Row],
    *,
    names: Collection[str] = (),
    optional: Sequence[str] = (),
    cuts_last: bool = False,
    is_whole_elsewhere: bool = False,
) -> None:
    """Print a table that fits the terminal. Without one, it fits 80 columns, or is complete with `is_whole_elsewhere`.

    To make room, the `optional` columns are hidden in order, and those in `names` are shortened in the middle, because
    similar names differ at their ends. The last column wraps, or is cut with `cuts_last`.
    """
    cells = [list(headers), *([clean(cell) for cell in row.cells] for row in rows)]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    if sys.stdout.isatty() or not is_whole_elsewhere:
        for header in optional:
            if sum(width + len(_GAP) for width in widths[:-1]) + min(widths[-1], _LAST_WIDTH_WANTED) > screen_width():
                index = cells[0].index(header)
                del widths[index]
                for line in cells:
                    del line[index]
        widths = _fitting(widths, cells[0], names)
    indent = " " * sum(width + len(_GAP) for width in widths[:-1])
    for index, line in enumerate(cells):
        before = [shortened(cell, width).ljust(width) for cell, width in zip(line, widths[:-1], strict=False)]
        if cuts_last:
            first, *more = [line[-1] if len(line[-1]) <= widths[-1] else line[-1][: widths[-1] - 1] + "…"]
        else:
            first, *more = wrapped(" ".join(shortened(word, widths[-1]) for word in line[-1].split()), widths[-1])
        text = _GAP.join([*before, first]).rstrip()
        print_line(f"\033[1m{text}\033[0m" if index == 0 and sys.stdout.isatty() else text)
        for text in more:
            print_line(indent + text)
        for sentence in rows[index - 1].notes if index else ():
            print_wrapped(sentence, indent=_NOTE_INDENT)


def _fitting(widths: list[int], headers: Sequence[str], names: Collection[str]) -> list[int]:
    """Narrow the widest flexible column, until the table fits or none can be narrowed further."""
    room = screen_width() - len(_GAP) * (len(widths) - 1)
    widths = [min(width, room) for width in widths]
    least = [max(len(header), _LAST_WIDTH_MIN) for header in headers]
    can_give = [place for place, header in enumerate(headers) if header in names or place == len(headers) - 1]
    while sum(widths) > room:
        place = max(can_give, key=lambda place: widths[place] - least[place])
        if widths[place] <= least[place]:
            break
        widths[place] -= 1
    return widths


def print_wrapped(text: str, *, indent: str = "", first: str | None = None) -> None:
    """Print wrapped text. `first` replaces the indent on the first line."""
    for place, line in enumerate(wrapped(clean(text), screen_width() - len(indent))):
        print_line((first if place == 0 and first is not None else indent) + line)


def wrapped(text: str, width: int) -> list[str]:
    """Wrap text at word boundaries into at least one line."""
    if len(text) <= width:
        return [text]
    import textwrap

    return textwrap.wrap(text, width, break_on_hyphens=False) or [""]


def shortened(text: str, width: int) -> str:
    """Shorten text in the middle: `gpu-clus…rack7-n3`."""
    if len(text) <= width:
        return text
    tail = (width - 1) // 2
    return text[: width - 1 - tail] + "…" + text[len(text) - tail :]


def screen_width() -> int:
    """Return the terminal's width, or 80 without a terminal."""
    return max(40, _terminal_width()) if sys.stdout.isatty() else _WIDTH_OTHERWISE


def _terminal_width() -> int:
    import shutil

    return shutil.get_terminal_size().columns


def gpus_of(node: NodeFields) -> list[NodeDevice]:
    """Return a node's devices without those of kind cpu."""
    return [device for device in node["devices"] if device["kind"] != "cpu"]


class DeviceIdentity(TypedDict):
    uuid: str
    index: int | None
    parent: str | None


def short_names(devices: Sequence[DeviceIdentity], node_id: str) -> dict[str, str]:
    """Return a short name for each device by UUID: its index, a UUID prefix, or its id without the node prefix."""
    own = {device["uuid"]: device["uuid"].removeprefix(f"{node_id}-") for device in devices}
    begun_by = Counter(name[:_UUID_BEGINNING] for name in own.values())
    # NVIDIA and AMD GPUs on one host are numbered separately.
    numbered = Counter(device["index"] for device in devices if not device["parent"])
    names = {}
    for device in devices:
        name = own[device["uuid"]]
        beginning = name[:_UUID_BEGINNING]
        if device["index"] is not None and not device["parent"] and numbered[device["index"]] == 1:
            name = str(device["index"])
        elif name.startswith(("GPU-", "MIG-")) and begun_by[beginning] == 1:
            name = beginning
        else:
            name = shortened(name, _DEVICE_WIDTH_MAX)
        names[device["uuid"]] = name
    return names


def reason_code(reason: ReasonJson | None) -> str:
    """Return a reason's code, or an empty string for None."""
    return reason["code"] if reason else ""


def reason_sentence(reason: ReasonJson | None) -> str:
    """Return a reason's text, or an empty string for None."""
    return clean(reason["text"] or reason["code"]) if reason else ""


def reason_text(reason: ReasonJson | NodeRefusal | None) -> str:
    """Return a reason as `code: text`, or an empty string for None."""
    if not reason:
        return ""
    text = clean(reason["text"])
    if text and reason["code"] == "pulling":  # the text begins with that verb
        return text
    return f"{reason['code']}: {text}" if text else reason["code"]


def exit_text(last_exit: ExitJson) -> str:
    """Describe a run's exit on one line."""
    return f"run {last_exit['run']}: {clean(last_exit['text'])}, {ago(last_exit['ended_at_utc'])} ago"


def job_state(job: JobFields) -> str:
    """Return a job's state, or `crash-looping`, which a 0.1.0 daemon does not report."""
    return "crash-looping" if job.get("crash_looping") and job["state"] != "updating" else job["state"]


def location(job: JobJson) -> str:
    """Return a job's first endpoint or else its first node, with the number of further ones: `gpu1 +2`."""
    # A 0.1.0 daemon reports neither.
    return (
        first_of(job["endpoint"], job["ready"])
        if job.get("endpoint")
        else first_of(job.get("node"), job.get("nodes", 0))
    )


def first_of(first: str | None, count: int) -> str:
    """Format the first of `count` things with the number of further ones."""
    return f"{first} +{count - 1}" if first and count > 1 else first or ""


def refusal_lines(refusals: Iterable[NodeRefusal]) -> Iterator[str]:
    """Describe why nodes refuse a replica, with one line for all nodes that have the same reason."""
    nodes: dict[str, list[str]] = {}
    for refusal in refusals:
        nodes.setdefault(reason_text(refusal), []).append(clean(refusal["node"]))
    for reason, names in nodes.items():
        named, more = ", ".join(names[:_REFUSING_NODES_NAMED_MAX]), len(names) - _REFUSING_NODES_NAMED_MAX
        yield f"not on {named}{f' and {more} more' if more > 0 else ''}: {reason}"
