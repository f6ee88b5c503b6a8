"""Reduce a line of a program's output to the text that a terminal would show, such as a progress bar's last state."""

import re

# A control sequence, an operating system command such as a title or a link, or one of the other cursor movements.
_CONTROL = re.compile(r"(\x1b\[[0-?]{0,64}[ -/]{0,4}[@-~]|\x1b\][^\x07\x1b]{0,2048}(?:\x07|\x1b\\)|[\r\b])")
_TO_FIRST_COLUMN = ("\x1b[G", "\x1b[0G", "\x1b[1G")
# An earlier state shows only where it is wider than all of these.
_STATES_KEPT = 4


def abridged(line: str, chars: int) -> str:
    """Return a short line as it is. Of a long one, keep its last states, and `chars` characters at each end of those.

    A progress bar with 120,000 steps is one line of 8 MB. The end of a state stays because backspaces can bring it
    into view.
    """
    if len(line) <= 2 * chars:
        return line
    for sequence in _TO_FIRST_COLUMN:
        line = line.replace(sequence, "\r")
    *earlier, last = line.split("\r")
    states = [*list(filter(None, earlier))[-_STATES_KEPT:], last]
    return "\r".join(each if len(each) <= 2 * chars else each[:chars] + each[-chars:] for each in states)


def as_displayed(line: str, columns: int) -> str:
    """Apply carriage returns, backspaces and erasures, drop colours, and keep the first `columns` characters."""
    cells: list[str] = []
    column = 0
    for position, part in enumerate(_CONTROL.split(line)):
        if position % 2 == 0:
            if part and column < columns:
                cells += " " * (column - len(cells))
                cells[column : column + len(part)] = part[: columns - column]
            column += len(part)
        elif part == "\r" or part in _TO_FIRST_COLUMN:
            column = 0
        elif part == "\b":
            column = max(0, column - 1)
        elif part in ("\x1b[K", "\x1b[0K"):
            del cells[column:]
        elif part == "\x1b[2K":
            cells.clear()
    shown = "".join(cells)
    return shown if shown == line[:columns] else shown.rstrip()
