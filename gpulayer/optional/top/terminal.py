"""A full-screen terminal: draw the lines that changed, and wait for keys, signals and other threads.

The terminal is restored on every exit and while the process is suspended.
"""

import codecs
import os
import re
import signal
import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Self

from gpulayer.cli.layout import Line, line_width
from gpulayer.optional.top.paint import paint
from gpulayer.system import console, waiting

# Use the alternate screen, hide the cursor, and do not wrap, in case a character is wider than expected.
_ENTER, _LEAVE = "\033[?1049h\033[?25l\033[?7l", "\033[0m\033[?7h\033[?25h\033[?1049l"
if sys.platform == "win32":
    _HANDLED = console.ENDING
else:
    _HANDLED = (*console.ENDING, signal.SIGTSTP, signal.SIGCONT)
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
    return console.is_terminal(0) and console.is_terminal(1) and os.environ.get("TERM") != "dumb"


def painted(line: Line) -> str:
    """Return a line with the styles and characters that stdout supports."""
    has_styles = sys.stdout.isatty() and os.environ.get("TERM") != "dumb"
    colour = not os.environ.get("NO_COLOR") if has_styles else None
    return paint(line, colour=colour, is_unicode=sys.stdout.encoding.lower() in ("utf-8", "utf8"))


def size() -> tuple[int, int]:
    """Return the columns and rows. $COLUMNS is ignored, because it does not follow a resize."""
    with suppress(OSError):
        columns, rows = console.size(sys.stdout.fileno())
        if columns and rows:
            return columns, rows
    return 80, 24


class Terminal:
    """Use it as a context manager, in the main thread."""

    def __init__(self) -> None:
        self._decoder = codecs.getincrementaldecoder(sys.stdin.encoding)(errors="ignore")
        self._shown: list[str] = []
        self._handlers: dict[int, Any] = {}
        self._wakeups = console.Wakeups()

    def __enter__(self) -> Self:
        self._wakeups.__enter__()
        for number in _HANDLED:
            if signal.getsignal(number) is not signal.SIG_IGN:
                self._handlers[number] = signal.signal(number, lambda *_: None)
        self._restore_keys = console.take_keys("cbreak")
        self._take()
        return self

    def __exit__(self, *_: object) -> None:
        self._restore()
        self._wakeups.__exit__()
        for number, handler in self._handlers.items():
            signal.signal(number, handler)

    def _take(self) -> None:
        console.take_keys("cbreak")  # again, because a shell has had the terminal if the process was suspended
        self._write(_ENTER)
        self._shown = []

    def _restore(self) -> None:
        with suppress(Ended):  # the terminal may be gone
            self._write(_LEAVE)
        self._restore_keys()

    def _write(self, text: str) -> None:
        try:
            console.write_all(sys.stdout.fileno(), text.encode(sys.stdout.encoding, "replace"))
        except OSError:
            raise Ended(console.HUNG_UP) from None

    def wake(self) -> None:
        """Make `keys` return. Any thread may call this."""
        self._wakeups.wake()

    def draw(self, lines: Sequence[Line], width: int) -> None:
        """Overwrite the changed lines in one write. The screen is never cleared, so it does not flicker."""
        # In the last column, "erase to the end" would erase the last character.
        texts = [painted(line) + ("\033[K" if line_width(line) < width else "") for line in lines]
        changed = (row for row, text in enumerate(texts) if self._shown[row : row + 1] != [text])
        self._write("".join(f"\033[{row + 1}H{texts[row]}" for row in changed))
        self._shown = texts

    def keys(self, seconds: float) -> list[str]:
        """Wait for keys, a resize or `wake`, and return the keys. Raise Ended."""
        wakeups = self._wakeups.descriptor
        if wakeups in waiting.ready([console.input_descriptor(), wakeups], [], seconds):
            for number in self._wakeups.read():
                self._on_signal(number)
        text = self._read(0.0)
        while _UNFINISHED.search(text) and (more := self._read(_SEQUENCE_SECONDS)):
            text += more
        if _REDRAW in text:
            self._shown = []
        return [_NAMES.get(key, key) for key in _KEY.findall(text)]

    def _read(self, seconds: float) -> str:
        if not waiting.ready([console.input_descriptor()], [], seconds):
            return ""
        if data := console.read_input(1024):
            return self._decoder.decode(data)
        raise Ended(console.HUNG_UP)

    def _on_signal(self, number: int) -> None:
        if number in console.ENDING:
            raise Ended(number)
        if number == console.RESIZED:
            self._shown = []
        elif sys.platform == "win32":
            pass  # it cannot suspend a process
        elif number == signal.SIGCONT:
            self._take()
        elif number == signal.SIGTSTP:
            self._restore()
            handler = signal.signal(signal.SIGTSTP, signal.SIG_DFL)
            signal.raise_signal(signal.SIGTSTP)
            signal.signal(signal.SIGTSTP, handler)
            self._take()
