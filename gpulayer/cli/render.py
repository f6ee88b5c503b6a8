"""Format output: tables that fit the terminal, plain lines, and JSON.

Text may come from other users, so every function that prints escapes all that is not printable, including line breaks.

Results go to stdout (`print_*`), and everything else to stderr (`note`). A *reason* is the daemon's explanation of a
state, with a `code`, a `text` and a `hint`.
"""

import json
import os
import re
import stat
import sys
import time
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import NamedTuple
lazy import shutil
lazy import textwrap

from gpulayer.model.errors import StorageFailed, escaped
from gpulayer.model.reasons.containers import PULLING
from gpulayer.model.reasons.files import FETCHING
from gpulayer.model.units import format_duration
from gpulayer.system.files import set_mode
lazy from gpulayer.cli.layout import Column, Table, aligned, plain
lazy from gpulayer.wire.api.jobs import ExitJson, JobFields, JobJson, ReasonJson
lazy from gpulayer.wire.api.responses.explain import NodeRefusal

# No column is narrowed below this. The line wraps instead.
_COLUMN_WIDTH_MIN = 12
# Optional columns are hidden to give the last column this much room.
_LAST_WIDTH_WANTED = 28
_REFUSING_NODES_NAMED_MAX = 5
# The width for a file or a pipe.
_WIDTH_OTHERWISE = 80
_NOTE_INDENT = "    "


def print_line(text: str = "") -> None:
    """Print a line on stdout without flushing. `print_now` flushes."""
    sys.stdout.write(escaped(text) + "\n")


def make_stdout_private() -> None:
    """Call this before printing a credential, because a shell's `> FILE` creates a file that everybody can read."""
    found = os.fstat(1)
    if stat.S_ISREG(found.st_mode) and found.st_mode & 0o077:
        try:
            set_mode(1, 0o600)
        except OSError as error:
            message = f"the file for this credential cannot be made private: {error.strerror}"
            raise StorageFailed(message, hint="redirect the output to a new file of your own") from error


def print_now(*lines: str) -> None:
    for line in lines:
        print_line(line)
    sys.stdout.flush()


def note(text: str) -> None:
    """Print a progress line on stderr, so that stdout holds only the result."""
    sys.stdout.flush()
    sys.stderr.write(escaped(text) + "\n")
    sys.stderr.flush()


def note_hint(hint: str) -> None:
    """Print a hint on stderr. A step that needs no action has none."""
    if hint:
        note(f"hint: {hint}")


def print_json(document: object, *, indent: int | None = 2) -> None:
    """Print a JSON document. With `indent=None` it is one line, and is flushed."""
    # JSON is UTF-8. In any other locale, only its ASCII subset is valid.
    is_utf8 = sys.stdout.encoding.lower() in ("utf-8", "utf8")
    text = json.dumps(document, ensure_ascii=not is_utf8, indent=indent)
    sys.stdout.write(re.sub(r"[^\n -~]", _as_printable_json, text) + "\n")
    if indent is None:
        sys.stdout.flush()


def _as_printable_json(char: re.Match[str]) -> str:
    """Escape what JSON allows in a string but a terminal acts on, such as C1 controls and bidirectional overrides."""
    return char[0] if char[0].isprintable() else json.dumps(char[0])[1:-1]


def ago(at_utc: float | None) -> str:
    """Format an age, or `-` for None."""
    return "-" if at_utc is None else format_duration(max(0.0, round(time.time() - at_utc)))


def utc(at_utc: float) -> str:
    """Format a time as ISO 8601 with milliseconds."""
    whole = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(at_utc))
    return f"{whole}.{int(at_utc % 1 * 1000):03d}Z"


def pairs(**fields: object) -> str:
    """Format fields as `state=ready node=n1`, omitting None."""
    return " ".join(f"{key}={value}" for key, value in fields.items() if value is not None)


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
    if is_whole_elsewhere and not sys.stdout.isatty():
        _print_whole_table(headers, rows)
        return
    width = screen_width()
    columns = [
        Column(
            header,
            width_min=max(len(header), _COLUMN_WIDTH_MIN) if header in (*names, headers[-1]) else 0,
            width_wanted=width,
            hide_order=optional.index(header) + 1 if header in optional else 0,
            is_name=True,
            stays_if_empty=True,
        )
        for header in headers
    ]
    columns[-1] = columns[-1]._replace(width_wanted=_LAST_WIDTH_WANTED, is_name=False, wraps=not cuts_last)
    (heading,), *body = Table(columns, [[str(cell) for cell in row.cells] for row in rows]).lines_by_row(width)
    sys.stdout.write(f"\033[1m{plain(heading)}\033[0m\n" if sys.stdout.isatty() else f"{plain(heading)}\n")
    for row, lines in zip(rows, body, strict=True):
        for line in lines:
            print_line(plain(line).rstrip())
        for sentence in row.notes:
            print_wrapped(sentence, indent=_NOTE_INDENT)


def _print_whole_table(headers: Sequence[str], rows: Sequence[Row]) -> None:
    heading, *lines = aligned([headers, *(row.cells for row in rows)])
    print_line(heading)
    for row, line in zip(rows, lines, strict=True):
        print_line(line)
        for sentence in row.notes:
            print_wrapped(sentence, indent=_NOTE_INDENT)


def print_wrapped(text: str, *, indent: str = "", first: str | None = None) -> None:
    """Print wrapped text. `first` replaces the indent on the first line."""
    for place, line in enumerate(wrapped(escaped(text), screen_width() - len(indent))):
        print_line((first if place == 0 and first is not None else indent) + line)


def wrapped(text: str, width: int) -> list[str]:
    """Wrap text at word boundaries into at least one line."""
    if len(text) <= width:
        return [text]
    # A command in backticks is there to be copied, so it stays on one line if it fits.
    joined = re.sub(r"`[^`]*`", lambda each: each[0].replace(" ", "\0" if len(each[0]) < width else " "), text)
    return [line.replace("\0", " ") for line in textwrap.wrap(joined, width, break_on_hyphens=False)] or [""]


def screen_width() -> int:
    """Return the terminal's width, or 80 without a terminal."""
    return max(40, terminal_width()) if sys.stdout.isatty() else _WIDTH_OTHERWISE


def terminal_width() -> int:
    return shutil.get_terminal_size().columns


def reason_code(reason: ReasonJson | None) -> str:
    """Return a reason's code, or an empty string for None."""
    return reason["code"] if reason else ""


def reason_sentence(reason: ReasonJson | None) -> str:
    """Return a reason's text, or an empty string for None."""
    return reason["text"] or reason["code"] if reason else ""


def reason_text(reason: ReasonJson | NodeRefusal | None) -> str:
    """Return a reason as `code: text`, or an empty string for None."""
    if not reason:
        return ""
    text = reason["text"]
    if text and reason["code"] in (PULLING.code, FETCHING.code):  # the text begins with that verb
        return text
    return f"{reason['code']}: {text}" if text else reason["code"]


def exit_text(last_exit: ExitJson) -> str:
    """Describe a run's exit on one line."""
    return f"run {last_exit['run']}: {last_exit['text']}, {ago(last_exit['ended_at_utc'])} ago"


def job_state(job: JobFields) -> str:
    """Return a job's state, or `crash-looping`. An upgrade needs `status` to work with every older daemon."""
    return "crash-looping" if job.get("crash_looping") and job["state"] != "updating" else job["state"]


def location(job: JobJson) -> str:
    """Return a job's first endpoint or else its first node, with the number of further ones: `gpu1 +2`."""
    # An upgrade needs `status` to work with every older daemon, and some omit these keys.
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
        nodes.setdefault(reason_text(refusal), []).append(refusal["node"])
    for reason, names in nodes.items():
        named = ", ".join(names[:_REFUSING_NODES_NAMED_MAX])
        more = len(names) - _REFUSING_NODES_NAMED_MAX
        yield f"not on {named}{f' and {more} more' if more > 0 else ''}: {reason}"
