"""Draw a progress bar on stderr, if that is a terminal."""

import sys

from gpulayer.cli.render import screen_width
from gpulayer.model.errors import escaped

_BAR_CHARS = 20


class ProgressBar:
    """One line that is rewritten. The cursor stays at its start, so that an error message overwrites it."""

    def __init__(self) -> None:
        self.is_terminal = sys.stderr is not None and sys.stderr.isatty()
        self._is_shown = False

    def show(self, fraction: float | None, text: str) -> bool:
        """Return whether it was drawn. Without a `fraction`, the line has only the text."""
        if self.is_terminal:
            bar = "" if fraction is None else f"[{'#' * round(min(1.0, fraction) * _BAR_CHARS):{_BAR_CHARS}}] "
            line = bar + escaped(text)
            print(f"\x1b[K{line[: screen_width() - 1]}\r", end="", file=sys.stderr, flush=True)
            self._is_shown = True
        return self.is_terminal

    def clear(self) -> None:
        if self._is_shown:
            print("\x1b[K", end="", file=sys.stderr, flush=True)
            self._is_shown = False
