"""A full-screen terminal: draw the lines that changed, and wait for keys, signals and other threads.

The terminal is restored on every exit and while the process is suspended.
"""

from __future__ import annotations

import codecs
import os
import re
import select
import signal
import sys
import termios
import tty
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Self

from gpulayer.cli.layout import Line, line_width
from gpulayer.cli.top.paint import paint

# Use the alternate screen, hide the cursor, and do not wrap, in case a character is wider than expected.
_ENTER, _LEAVE = "\033[?1049h\033[?25l\033[?7l", "\033[0m\033[?7h\033[?25h\033[?1049l"
_ENDING = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)
_HANDLED = (*_ENDING, signal.SIGWINCH, signal.SIGTSTP, signal.SIGCONT)
# The rest of an escape sequence arrives within this time. Otherwise the user pressed Escape.
_SEQUENCE_SECONDS = 0.05
_KEY = re.compile(r"\033\[[0-?]*[ -/]*[@-~]|\033O.|.", re.DOTALL)
_UNFINISHED = re.compile(r"\033(?:O|\[[0-?]{0,16})?\Z")
_CURSOR_KEYS = {"A": "up", "B": "down", "C": "right", "D": "left", "H": "home", "F": "end"}
_NAMES = {
    **{f"\033{kind}{letter}": name for kind in "[O" for letter, name in _CURSOR_KEYS.items()},
    **{"\033[1~": "home", "\033[7~": "home", "\033[4~": "end", "\033[8~": "end"},
    **{"\033[5~": "pageup", "\033[6~": "pagedown", "\033[Z": "backtab", "\t": "tab"},
    **{"\033": "escape", "\r": "enter", "\n": "enter", "\x7f": "backspace", "\b": "backspace"},
}
_REDRAW = "\f"


class Ended(Exception):
    """A signal or a hangup ended the program."""

    def __init__(self, number: int) -> None:
        super().__init__(number)
        self.exit_code = 128 + number


def is_interactive() -> bool:
    return sys.stdin.isatty() and sys.stdout.isatty() and os.environ.get("TERM") != "dumb"


def painted(line: Line) -> str:
    """Return a line with the styles and characters that stdout supports."""
    has_styles = sys.stdout.isatty() and os.environ.get("TERM") != "dumb"
    colour = not os.environ.get("NO_COLOR") if has_styles else None
    return paint(line, colour=colour, is_unicode=sys.stdout.encoding.lower() in ("utf-8", "utf8"))


def size() -> tuple[int, int]:
    """Return the columns and rows. $COLUMNS is ignored, because it does not follow a resize."""
    with suppress(OSError):
        columns, rows = os.get_terminal_size(sys.stdout.fileno())
        if columns and rows:
            return columns, rows
    return 80, 24


class Terminal:
    """Use it as a context manager, in the main thread."""

    def __init__(self) -> None:
        self._input = sys.stdin.fileno()
        self._modes = termios.tcgetattr(self._input)
        self._decoder = codecs.getincrementaldecoder(sys.stdin.encoding)(errors="ignore")
        self._shown: list[str] = []
        self._handlers: dict[int, Any] = {}
        # Never closed, because another thread may still call `wake`.
        self._wakeups, self._waker = os.pipe()
        os.set_blocking(self._waker, False)

    def __enter__(self) -> Self:
        signal.set_wakeup_fd(self._waker, warn_on_full_buffer=False)
        for number in _HANDLED:
            if signal.getsignal(number) is not signal.SIG_IGN:
                self._handlers[number] = signal.signal(number, lambda *_: None)
        self._take()
        return self

    def __exit__(self, *_: object) -> None:
        self._restore()
        signal.set_wakeup_fd(-1)
        for number, handler in self._handlers.items():
            signal.signal(number, handler)

    def _take(self) -> None:
        tty.setcbreak(self._input, termios.TCSANOW)
        self._write(_ENTER)
        self._shown = []

    def _restore(self) -> None:
        with suppress(Ended, termios.error):  # the terminal may be gone
            self._write(_LEAVE)
            termios.tcsetattr(self._input, termios.TCSANOW, self._modes)

    def _write(self, text: str) -> None:
        data = text.encode(sys.stdout.encoding, "replace")
        try:
            while data:
                select.select([], [sys.stdout], [])  # another program may have left it non-blocking
                with suppress(BlockingIOError):
                    data = data[os.write(sys.stdout.fileno(), data) :]
        except OSError:
            raise Ended(signal.SIGHUP) from None

    def wake(self) -> None:
        """Make `keys` return. Any thread may call this."""
        with suppress(BlockingIOError):
            os.write(self._waker, b"\0")

    def draw(self, lines: Sequence[Line], width: int) -> None:
        """Overwrite the changed lines in one write. The screen is never cleared, so it does not flicker."""
        # In the last column, "erase to the end" would erase the last character.
        texts = [painted(line) + ("\033[K" if line_width(line) < width else "") for line in lines]
        changed = (row for row, text in enumerate(texts) if self._shown[row : row + 1] != [text])
        self._write("".join(f"\033[{row + 1}H{texts[row]}" for row in changed))
        self._shown = texts

    def keys(self, seconds: float) -> list[str]:
        """Wait for keys, a resize or `wake`, and return the keys. Raise Ended."""
        ready = select.select([self._input, self._wakeups], [], [], seconds)[0]
        if self._wakeups in ready:
            for number in set(os.read(self._wakeups, 4096)):
                self._on_signal(number)
        text = self._read(0.0)
        while _UNFINISHED.search(text) and (more := self._read(_SEQUENCE_SECONDS)):
            text += more
        if _REDRAW in text:
            self._shown = []
        return [_NAMES.get(key, key) for key in _KEY.findall(text)]

    def _read(self, seconds: float) -> str:
        if not select.select([self._input], [], [], seconds)[0]:
            return ""
        with suppress(OSError):
            if data := os.read(self._input, 1024):
                return self._decoder.decode(data)
        raise Ended(signal.SIGHUP)

    def _on_signal(self, number: int) -> None:
        if number in _ENDING:
            raise Ended(number)
        if number == signal.SIGWINCH:
            self._shown = []
        elif number == signal.SIGCONT:
            self._take()
        elif number == signal.SIGTSTP:
            self._restore()
            handler = signal.signal(signal.SIGTSTP, signal.SIG_DFL)
            signal.raise_signal(signal.SIGTSTP)
            signal.signal(signal.SIGTSTP, handler)
            self._take()
