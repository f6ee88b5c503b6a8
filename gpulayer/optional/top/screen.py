"""Lay out the screen of `gpulayer top`, and apply keys to its state. Pure."""

import sys
import textwrap
from typing import NamedTuple

from gpulayer.cli.layout import Line, Table, fitted, line_width, width_of
from gpulayer.model.errors import escaped
from gpulayer.model.units import format_duration
from gpulayer.optional.top.tables import LEGEND, Tables

PAGES = ("all", "nodes", "GPUs", "jobs", "queue")
# The daemon sends an overview at least every two seconds.
STALE_SECONDS = 5.0
_FILTER_CHARS_MAX = 64
_BANNER_LINES_MAX = 3
_EMPTY = {"nodes": "No nodes.", "GPUs": "No GPUs.", "jobs": "No jobs.", "queue": "The queue is empty."}


class View(NamedTuple):
    """What the user has selected."""

    page: str = PAGES[0]
    first: int = 0
    """The first visible row."""
    wanted: str = ""
    """Only rows with this text are shown."""
    is_typing: bool = False


class Link(NamedTuple):
    """The state of the connection."""

    age_seconds: float = 0.0
    """The time since the last overview arrived."""
    error: str = ""
    """Why none arrives, if that is known."""


class Frame(NamedTuple):
    lines: list[Line]
    first_max: int = 0
    """How far the page can scroll."""
    page_rows: int = 1


def pressed(view: View, key: str, frame: Frame) -> View | None:
    """Return the view after a key, or None to quit. A key is a character or a name from terminal.py."""
    if key == "escape":
        return view._replace(wanted="", is_typing=False)
    if view.is_typing and key == "enter":
        return view._replace(is_typing=False)
    if view.is_typing and (key == "backspace" or (len(key) == 1 and key.isprintable())):
        wanted = view.wanted[:-1] if key == "backspace" else view.wanted + key
        return view._replace(wanted=wanted[:_FILTER_CHARS_MAX], first=0)
    if key in ("q", "Q"):
        return None
    if key == "/":
        return view._replace(is_typing=True)
    if len(key) == 1 and "1" <= key <= str(len(PAGES)):
        return view._replace(page=PAGES[int(key) - 1], first=0)
    if turn := {"tab": 1, "right": 1, "backtab": -1, "left": -1}.get(key):
        return view._replace(page=PAGES[(PAGES.index(view.page) + turn) % len(PAGES)], first=0)
    steps = {
        **dict.fromkeys(("down", "j"), 1),
        **dict.fromkeys(("up", "k"), -1),
        **dict.fromkeys(("pagedown", " "), frame.page_rows),
        **dict.fromkeys(("pageup", "b"), -frame.page_rows),
        **dict.fromkeys(("end", "G"), frame.first_max),
        **dict.fromkeys(("home", "g"), -frame.first_max),
    }
    return view._replace(first=max(0, min(min(view.first, frame.first_max) + steps.get(key, 0), frame.first_max)))


def layout(tables: Tables, view: View, link: Link, width: int, height: int) -> Frame:
    """Return exactly `height` lines of at most `width` columns."""
    head = _head(tables, link, width)
    if height - len(head) > 12:
        head.append([])  # a blank line, if the screen is high enough
    room = max(0, height - len(head) - 1)
    first_max = 0
    page_rows = 1
    position = ""
    if view.page == "all":
        body = _summary(tables, view.wanted, width, room)
    elif not (table := _table(tables, view.page).matching(view.wanted)).rows:
        body = [[("No row matches the filter." if view.wanted else _empty(tables, view.page), "dim")]]
    else:
        has_legend = view.page == "nodes" and tables.gpu_count > 0 and room > 8
        legend_lines = 1 if has_legend else 0
        page_rows = max(1, room - 1 - legend_lines)
        first_max = max(0, len(table.rows) - page_rows)
        first = min(view.first, first_max)
        body = table.lines(width, first, page_rows)
        if first_max:
            position = f"{first + 1}-{first + page_rows}/{len(table.rows)}"
        if has_legend:
            body.append([(LEGEND, "dim")])
    blank_lines: list[Line] = [[]] * room
    above_foot = [*head, *body, *blank_lines][: max(1, height - 1)]
    lines = [*above_foot, _foot(view, position, width)]
    return Frame([fitted(line, width) for line in lines[:height]], first_max, page_rows)


def snapshot(tables: Tables, width: int | None) -> list[Line]:
    """Return every row of every table. Without a `width`, nothing is cut."""
    width = width or sys.maxsize
    lines = _head(tables, Link(), width)
    for page in PAGES[1:]:
        if (table := _table(tables, page)).rows:
            lines += [[], *table.lines(width)]
    return [fitted(line, width) for line in lines]


def _table(tables: Tables, page: str) -> Table:
    table: Table = getattr(tables, page.lower())
    return table


def _empty(tables: Tables, page: str) -> str:
    is_unknown = tables.overview["log_unknown"] and page in ("jobs", "queue")
    return "Unknown without a leader." if is_unknown else _EMPTY[page]


def _head(tables: Tables, link: Link, width: int) -> list[Line]:
    lines: list[Line] = []
    if banner := _banner(tables, link):
        for text in textwrap.wrap(escaped(banner), max(width, 8), max_lines=_BANNER_LINES_MAX, placeholder="…"):
            lines.append([(text, "alert")])
    leader = tables.overview["leader"]
    groups = list(tables.totals)
    if leader and not banner:
        groups.append([(f"leader {leader}", "dim")])
    lines.append(list(groups[0]))
    for group in groups[1:]:
        if line_width(lines[-1]) + 3 + line_width(group) <= width:
            lines[-1] += [("   ", ""), *group]
        else:
            lines.append(list(group))
    return lines


def _banner(tables: Tables, link: Link) -> str:
    """Return what is unreachable and how old the data is; empty if all is well. The age comes first, to be seen."""
    overview = tables.overview
    if link.error or link.age_seconds >= STALE_SECONDS:
        why = link.error or "the node or the leader does not respond"
        return f"Data is {format_duration(int(link.age_seconds))} old; reconnecting: {why}"
    if not overview["log_unknown"]:
        return ""
    if (age := overview["log_age_seconds"]) is None:
        return f"No leader; {overview['node']} does not know the jobs: {overview['log_unknown']}"
    return f"No leader; jobs are up to {format_duration(int(age + link.age_seconds))} old: {overview['log_unknown']}"


def _summary(tables: Tables, wanted: str, width: int, room: int) -> list[Line]:
    """Share the room among the tables. Single GPUs are listed only if everything fits, and ended jobs never."""
    live = Table(tables.jobs.columns, tables.jobs.rows[: tables.live_count])
    shown = {"nodes": tables.nodes, "jobs": live, "queue": tables.queue}
    shown = {page: table.matching(wanted) for page, table in shown.items()}
    if wanted or tables.gpu_count < room:
        with_gpus = {"nodes": shown["nodes"], "GPUs": tables.gpus.matching(wanted), **shown}
        if sum(len(table.rows) + 2 for table in with_gpus.values() if table.rows) <= room + 1:
            shown = with_gpus
    shown = {page: table for page, table in shown.items() if table.rows}
    # Each table has a header and, unless the screen is low, a blank line after it. The smallest takes its share first.
    spacing = 1 if room > 4 * len(shown) else 0
    free = room + spacing - (1 + spacing) * len(shown)
    rows = {}
    for place, page in enumerate(sorted(shown, key=lambda page: len(shown[page].rows))):
        rows[page] = min(len(shown[page].rows), max(1, free // (len(shown) - place)))
        free -= rows[page]
    lines: list[Line] = []
    for page, table in shown.items():
        count = rows[page]
        if count < len(table.rows):
            count -= 1  # for the line that counts the omitted rows
        lines += table.lines(width, 0, count)
        if count < len(table.rows):
            lines.append([(f"… {len(table.rows) - count} more: press {PAGES.index(page) + 1}", "dim")])
        lines += [[]] * spacing
    if wanted and not lines:
        lines.append([("No row matches the filter.", "dim")])
    elif not (wanted or live.rows or tables.queue.rows or tables.overview["log_unknown"]):
        lines.append([("No live jobs.", "dim")])
    return lines


def _foot(view: View, position: str, width: int) -> Line:
    """Return the page tabs, the filter and the keys, leaving out what does not fit."""
    tabs: Line = []
    for number, page in enumerate(PAGES, 1):
        tabs.append((f" {number} {page} ", "reverse" if page == view.page else ""))
    wanted = escaped(view.wanted)
    cursor = "_" if view.is_typing else ""
    state: Line = [(f" /{wanted}{cursor}", "bold")] if wanted or view.is_typing else []
    state += [(f" {position}", "")] if position else []
    if view.is_typing:
        keys = ["Enter keep", "Esc clear"]
    elif wanted:
        keys = ["q quit", "Esc clear"]
    else:
        keys = ["q quit", "/ filter"]
    keys += ["↑↓ scroll"] if position else []
    if line_width(tabs + state) + width_of(keys[0]) + 2 > width:
        tabs = [tab if tab[1] else (f" {number}", "") for number, tab in enumerate(tabs, 1)]
    while keys and line_width(tabs + state) + width_of("  ".join(["", *keys])) > width:
        keys.pop()
    return [*tabs, *state, ("  ".join(keys).rjust(width - line_width(tabs + state)), "dim")]
