"""Lay out styled lines and tables in a given width, for `gpulayer top` and for every command that prints a table. Pure.

All text is escaped before it is measured, so a line's width is what a terminal shows.
"""

from collections.abc import Sequence
from typing import Literal, NamedTuple, TypeAlias
lazy import textwrap
lazy import unicodedata

from gpulayer.model.errors import escaped

Style: TypeAlias = Literal["", "bold", "dim", "reverse", "good", "warning", "bad", "alert"]
Part: TypeAlias = tuple[str, Style]
Line: TypeAlias = list[Part]
type Cell = str | Part | Line

_GAP = 2


class Column(NamedTuple):
    header: str
    is_number: bool = False
    width_min: int = 0
    """If set, longer text may be cut to this width."""
    hide_order: int = 0
    """If set, the column is hidden when the table does not fit, the lowest first."""
    is_name: bool = False
    """It is cut in the middle, because similar names differ at their ends."""
    width_wanted: int = 0
    """If set, columns are hidden to give it this width, and not only `width_min`."""
    wraps: bool = False
    """Longer text continues on further lines. For the last column."""
    stays_if_empty: bool = False


def width_of(text: str) -> int:
    """Return the terminal columns that printable text takes."""
    return len(text) if text.isascii() else sum(map(char_width, text))


def char_width(char: str) -> int:
    if unicodedata.category(char) in ("Mn", "Me"):
        return 0
    return 2 if unicodedata.east_asian_width(char) in "WF" else 1


def line_width(line: Line) -> int:
    return sum(width_of(text) for text, _ in line)


def _line(cell: Cell) -> Line:
    if isinstance(cell, str):
        return [(escaped(cell), "")]
    return [(escaped(text), style) for text, style in ([cell] if isinstance(cell, tuple) else cell)]


def fitted(cell: Cell, width: int) -> Line:
    """Escape the text, and cut it to `width` with an ellipsis."""
    line = _line(cell)
    if line_width(line) <= width:
        return line
    kept: Line = []
    room = width - 1
    for text, style in line:
        if width_of(text) > room:
            return [*kept, (_head(text, room) + "…", style)] if width > 0 else []
        kept.append((text, style))
        room -= width_of(text)
    return kept


def shortened(text: str, width: int) -> str:
    """Shorten text in the middle: `gpu-clus…rack7-n3`."""
    if width_of(text) <= width:
        return text
    tail = (width - 1) // 2
    return _head(text, width - 1 - tail) + "…" + _head(text[::-1], tail)[::-1]


def _head(text: str, width: int) -> str:
    for count, char in enumerate(text):
        if (width := width - char_width(char)) < 0:
            return text[:count]
    return text


def aligned(rows: Sequence[Sequence[object]]) -> list[str]:
    """Return the lines of a table whose width has no limit. With nothing to fit, this is much faster than `Table`."""
    columns = []
    for values in zip(*rows, strict=True):
        cells = list(map(str, values))
        # Most columns of a long table repeat a few values, so each value is measured once.
        texts = {cell: escaped(cell) for cell in set(cells)}
        width = max(map(width_of, texts.values())) + _GAP
        padded = {cell: text + " " * (width - width_of(text)) for cell, text in texts.items()}
        columns.append([padded[cell] for cell in cells])
    return ["".join(row).rstrip() for row in zip(*columns, strict=True)]


class Table:
    """Rows under headers. Cells beyond the columns are only searched."""

    def __init__(self, columns: Sequence[Column], rows: Sequence[Sequence[Cell]]) -> None:
        self.columns = columns
        self.rows = rows

    def matching(self, wanted: str) -> Table:
        """Return the rows that contain this text in any column, ignoring case."""
        wanted = wanted.casefold()
        rows = [row for row in self.rows if not wanted or any(wanted in plain(cell).casefold() for cell in row)]
        return Table(self.columns, rows)

    def lines(self, width: int, first: int = 0, count: int | None = None) -> list[Line]:
        """Return the header and `count` rows. The widths suit all rows, so that scrolling does not move a column."""
        return [line for row in self.lines_by_row(width, first, count) for line in row]

    def lines_by_row(self, width: int, first: int = 0, count: int | None = None) -> list[list[Line]]:
        """Return the lines of the header and of each row. They exceed `width` if no column can be narrowed further."""
        widths = self._widths(width)
        header: list[Cell] = [(column.header, "bold") for column in self.columns]
        rows = self.rows[first : None if count is None else first + count]
        return [[self._row(cells, widths) for cells in self._wrapped(row, widths)] for row in (header, *rows)]

    def _widths(self, room: int) -> dict[int, int]:
        """Return the width of each visible column, by its position."""
        whole = {}
        for place, column in enumerate(self.columns):
            texts = {plain(row[place]) for row in self.rows}
            if (widest := max((width_of(escaped(text)) for text in texts), default=0)) or column.stays_if_empty:
                whole[place] = min(max(widest, len(column.header)), room)

        def spare(widths: dict[int, int]) -> int:
            return room - sum(widths.values()) - _GAP * (len(widths) - 1)

        wanted = {
            at: min(width, self.columns[at].width_wanted or self.columns[at].width_min or width)
            for at, width in whole.items()
        }
        for _, place in sorted((order, place) for place in whole if (order := self.columns[place].hide_order)):
            if spare(wanted) < 0:
                del wanted[place]
        widths = {place: min(whole[place], self.columns[place].width_min or whole[place]) for place in wanted}
        # Share the rest evenly among the columns that were cut.
        while (free := spare(widths)) > 0 and (cut := [place for place in widths if widths[place] < whole[place]]):
            for place in cut[:free]:
                widths[place] = min(whole[place], widths[place] + max(1, free // len(cut)))
        return widths

    def _wrapped(self, row: Sequence[Cell], widths: dict[int, int]) -> list[Sequence[Cell]]:
        """Return the row, followed by rows for the rest of a last cell that wraps."""
        last = len(self.columns) - 1
        if (
            not (self.columns[last].wraps and last in widths)
            or width_of(text := escaped(plain(row[last]))) <= widths[last]
        ):
            return [row]
        text = " ".join(shortened(word, widths[last]) for word in text.split())
        first, *more = textwrap.wrap(text, widths[last], break_on_hyphens=False) or [""]
        return [[*row[:last], first], *([*[""] * last, each] for each in more)]

    def _row(self, row: Sequence[Cell], widths: dict[int, int]) -> Line:
        line: Line = []
        pending = 0
        for place, width in widths.items():
            column = self.columns[place]
            cell, used = _in_column(row[place], column, width)
            free = width - used
            if used:
                # Numbers are aligned to the right, and text to the left.
                before, after = (free, 0) if column.is_number else (0, free)
                line += [(" " * (pending + before), ""), *cell]
                pending = after + _GAP
            else:
                pending += width + _GAP
        return line


def _in_column(cell: Cell, column: Column, width: int) -> tuple[Line, int]:
    """Return the cell as the column shows it, and its width."""
    line = _line(cell)
    if column.is_name and len(line) == 1:
        line = [(shortened(line[0][0], width), line[0][1])]
    line = fitted(line, width)
    return line, line_width(line)


def plain(cell: Cell) -> str:
    """Return the text without its styles."""
    if isinstance(cell, str):
        return cell
    if isinstance(cell, tuple):
        return cell[0]
    return "".join([text for text, _ in cell])
