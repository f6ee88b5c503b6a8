"""Turn a styled line into a terminal's escape sequences. Pure. Every control character in the text is escaped."""

from gpulayer.cli.layout import Line, Style, char_width
from gpulayer.model.errors import escaped

# The SGR parameters of each style, with and without colour.
_SGR: dict[Style, tuple[str, str]] = {
    "": ("", ""),
    "bold": ("1", "1"),
    "dim": ("2", "2"),
    "reverse": ("7", "7"),
    "good": ("32", ""),
    "warning": ("33", "1"),
    "bad": ("31", "1"),
    "alert": ("1;7;31", "1;7"),
}
LEVELS = "▁▂▃▄▅▆▇█"
_TO_ASCII = str.maketrans("…·↑↓" + LEVELS, "~.^v12345678")


def paint(line: Line, *, colour: bool | None, is_unicode: bool = True) -> str:
    """Return a line for a terminal with or without `colour`, or with None as plain text."""
    painted = []
    for text, style in line:
        safe = escaped(text)
        if not is_unicode:
            safe = "".join(char if char.isascii() else "?" * char_width(char) for char in safe.translate(_TO_ASCII))
        parameters = ""
        if colour is not None:
            with_colour, without_colour = _SGR[style]
            parameters = with_colour if colour else without_colour
        painted.append(f"\033[{parameters}m{safe}\033[0m" if parameters and safe else safe)
    return "".join(painted)
