"""Print a job's output as the bytes that it wrote, including lines that have no newline yet."""

import re
import sys
from typing import TextIO

from gpulayer.cli.render import utc
from gpulayer.client.methods.logs import LogLine
from gpulayer.model.errors import escaped

type _Source = tuple[int, int, int, str]
"""A replica, attempt, run and stream."""


class LogPrinter:
    """Prints log lines to `to`, or else the job's stdout to ours and everything else to stderr.

    If each of our streams has one source, the bytes are copied exactly. Otherwise a line is ended when another source
    interrupts it, so an unfinished line is shown only if it is a progress bar, which has a carriage return.
    """

    def __init__(
        self, to: TextIO | None = None, *, prefixed: bool, timestamps: bool = False, flushes: bool = True
    ) -> None:
        self._to = to
        self._prefixed = prefixed
        self._timestamps = timestamps
        self._flushes = flushes
        self._is_exact = to is None and not prefixed
        self._begun: dict[_Source, tuple[bytes, int]] = {}
        """The known bytes of each unfinished line, and how many of them were printed."""
        self._open: dict[TextIO, _Source] = {}
        """The source of the unterminated last line in each of our streams."""

    def show(self, line: LogLine) -> None:
        stream = self._to or (sys.stdout if line.stream == "stdout" else sys.stderr)
        if line.kind != "output":
            self.end_line(stream)
            self._write(stream, self._label(line) + f"--- {escaped(line.text)}\n".encode())
            return
        source = (line.replica, line.attempt, line.run, line.stream)
        was_begun = self._begun.get(source, (b"", 0))[1] > 0
        news = self._unprinted(source, line)
        continues = self._is_exact or self._open.get(stream) == source
        if not news and (line.partial or (was_begun and not continues)):
            return
        if label := self._label(line):
            # A bar overwrites the start of its line.
            news = re.sub(rb"\r(?=.)", b"\r" + label, news)
        if not continues:
            self.end_line(stream)
            news = label + news
        if line.partial:
            self._open[stream] = source
        else:
            self._open.pop(stream, None)
        self._write(stream, news if line.partial else news + b"\n")

    def end_line(self, stream: TextIO) -> None:
        """Terminate the stream's last line, so that a message can follow."""
        if self._open.pop(stream, None) is not None:
            self._write(stream, b"\n")

    def close(self) -> None:
        """Terminate the last lines, except in a file or pipe that gets an exact copy."""
        for stream in list(self._open):
            if not self._is_exact or stream.isatty():
                self.end_line(stream)

    def _unprinted(self, source: _Source, line: LogLine) -> bytes:
        """Return the bytes to print now. The daemon repeats an unfinished line when the line is complete."""
        known, printed = self._begun.pop(source, (b"", 0))
        content = known[: line.unfinished_at or 0] + line.content
        if content[:printed] != known[: min(printed, len(content))]:
            printed = 0  # log rotation removed the end of that line
        if line.unfinished_at is None:
            if line.partial and printed > len(content):
                self._begun[source] = known[len(content) :], printed - len(content)
            return content[printed:]
        if self._is_exact:
            end = len(content)
        elif b"\r" in content:  # a progress bar, which is shown before its line is complete
            end = len(content.removesuffix(b"\r"))
        else:
            end = 0
        self._begun[source] = content, max(printed, end)
        return content[printed:end]

    def _label(self, line: LogLine) -> bytes:
        at = f"{utc(line.at_utc)} " if self._timestamps else ""
        return (f"{at}[{line.replica}] " if self._prefixed else at).encode()

    def _write(self, stream: TextIO, content: bytes) -> None:
        while content:  # with PYTHONUNBUFFERED, a write may be short
            content = content[stream.buffer.write(content) :]
        if self._flushes:
            stream.buffer.flush()
