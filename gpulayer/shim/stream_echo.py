"""Recognize the echo of typed text in a terminal's output. That text may be a token, so the log must not get it.

Line editors echo in their own ways, so this goes by time: the echo is what follows a key, up to the end of its line.
"""

ECHO_SECONDS_MAX = 0.5


class EchoFilter:
    def __init__(self) -> None:
        self._until = 0.0
        self._ended_lines = 0
        self._has_open_line = False

    def note_keys(self, keys: bytes, now: float) -> None:
        if now > self._until:
            self._ended_lines = 0
        self._until = now + ECHO_SECONDS_MAX
        self._ended_lines += keys.count(b"\r") + keys.count(b"\n")
        self._has_open_line = not keys.endswith((b"\r", b"\n", b"\x04"))

    def split(self, output: bytes, now: float) -> tuple[bytes, bytes]:
        """Return the echo at the start of `output`, and the rest."""
        if now > self._until:
            return b"", output
        rest = output
        while self._ended_lines and rest:
            _, newline, rest = rest.partition(b"\n")
            self._ended_lines -= len(newline)
        # Typing without Enter makes no line break, so output that has one is the program's own.
        if self._has_open_line and b"\n" not in rest:
            rest = b""
        return output[: len(output) - len(rest)], rest
