"""Read the terminal for a command, whenever the keys are not meant for somebody else.

The terminal keeps sending signals, so Ctrl-C also reaches a script that has called `gpulayer run`.
"""

import fcntl
import os
import signal
import sys
import termios
from contextlib import suppress
from typing import Any

from gpulayer.shim.stream_messages import KEYS, PAYLOAD_BYTES_MAX, Message

# Positions in the result of termios.tcgetattr.
_INPUT_FLAGS = 0
_LOCAL_FLAGS = 3
_CHARACTERS = 6
_END_OF_INPUT = b"\x04"


class Keyboard:
    def __init__(self, *, sends_lines: bool) -> None:
        """With `sends_lines`, as in a pipeline, the terminal keeps editing lines. Otherwise each key goes at once."""
        self._sends_lines = sends_lines
        self._modes_before: list[Any] | None = None
        self._pasted_bytes = _waiting_bytes()
        """Lines that were pasted along with our command line are the shell's next commands."""

    def claim(self) -> bool:
        """Return whether to read the terminal now, and prepare it for that."""
        if _is_in_background() or 0 < self._pasted_bytes == _waiting_bytes():
            return False
        self._pasted_bytes = 0
        try:
            modes = termios.tcgetattr(0)
            edits_lines = bool(modes[_LOCAL_FLAGS] & termios.ICANON)
            if self._sends_lines:
                return edits_lines  # otherwise a pager is reading the keys
            if edits_lines:
                self._modes_before = termios.tcgetattr(0)
                modes[_INPUT_FLAGS] &= ~termios.ICRNL
                modes[_LOCAL_FLAGS] &= ~(termios.ICANON | termios.ECHO | termios.IEXTEN)
                modes[_CHARACTERS][termios.VMIN] = 1
                modes[_CHARACTERS][termios.VTIME] = 0
                termios.tcsetattr(0, termios.TCSANOW, modes)
        except termios.error:
            return False  # it has hung up
        return True

    @property
    def is_silenced(self) -> bool:
        """Whether this client has turned the terminal's own echo off."""
        return self._modes_before is not None

    def set_echo(self, echoes: bool) -> None:
        """In a pipeline, hide what is typed while the command asks for a password."""
        if echoes:
            self.release()
        elif not self.is_silenced and self.claim():
            with suppress(termios.error):
                self._modes_before = termios.tcgetattr(0)
                modes = termios.tcgetattr(0)
                modes[_LOCAL_FLAGS] &= ~termios.ECHO
                termios.tcsetattr(0, termios.TCSANOW, modes)

    def release(self) -> None:
        if self._modes_before is not None and not _is_in_background():
            with suppress(termios.error):
                termios.tcsetattr(0, termios.TCSANOW, self._modes_before)
        self._modes_before = None

    def read(self) -> Message | None:
        """Call this when the terminal is readable."""
        try:
            keys = os.read(0, PAYLOAD_BYTES_MAX) if self.claim() else None
        except OSError:
            return None
        if keys is None or not os.isatty(0):  # a closed terminal must not end a debugger's session
            return None
        return Message(KEYS, 0, keys or _END_OF_INPUT)

    def suspend(self, *_: object) -> None:
        """Handle Ctrl-Z, which stops only this client."""
        self.release()
        signal.signal(signal.SIGTSTP, signal.SIG_DFL)
        signal.raise_signal(signal.SIGTSTP)
        signal.signal(signal.SIGTSTP, self.suspend)


def _is_in_background() -> bool:
    try:
        return os.tcgetpgrp(0) != os.getpgrp()
    except OSError:
        return False  # it is not the controlling terminal, or has hung up


def _waiting_bytes() -> int:
    try:
        return int.from_bytes(fcntl.ioctl(0, termios.FIONREAD, bytes(4)), sys.byteorder)
    except OSError:
        return 0
