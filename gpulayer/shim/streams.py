"""Give the command of `gpulayer run` standard streams like its client's: a terminal or a pipe for each.

The shim owns them, so they outlive the client and the daemon. All output is logged, and stream_link.py delivers it.
"""

from __future__ import annotations

import fcntl
import os
import select
import signal
import struct
from contextlib import suppress
from typing import NamedTuple

from gpulayer.shim import log_format, stream_messages
from gpulayer.shim.log_writer import LogWriter
from gpulayer.shim.stream_input import InputPipe
from gpulayer.shim.stream_link import StreamLink
from gpulayer.shim.stream_messages import PAYLOAD_BYTES_MAX, STDERR, STDOUT, TERMINAL, Message

# More than a terminal or the largest unprivileged pipe holds.
DRAIN_READS_MAX = 32
_KEYS_OF_SIGNALS = {int(signal.SIGINT): b"\x03", int(signal.SIGQUIT): b"\x1c"}
_TIOCSWINSZ = 0x5414
# Positions in the result of termios.tcgetattr.
_OUTPUT_FLAGS = 1
_LOCAL_FLAGS = 3


class WantedStreams(NamedTuple):
    """As in model/jobs/origin.py."""

    stdin: str
    stdout: str
    stderr: str
    rows: int
    columns: int
    sandbox: str


class Streams:
    """Call `open`, launch the command with its descriptors, and then call `release_pipes`."""

    def __init__(self, wanted: WantedStreams, epoll: select.epoll, log: LogWriter, run: int) -> None:
        self._wanted = wanted
        self._epoll = epoll
        self._log = log
        self._run = run
        self.link = StreamLink(epoll, is_exact="pipe" in (wanted.stdout, wanted.stderr))
        self.pid = 0
        """Of the command, until it has exited."""
        self._outputs: dict[int, int] = {}
        """The kind of message for each descriptor that the shim reads."""
        self._write_ends: list[int] = []
        self._master = -1
        self._terminal = -1
        """The run's end. The shim keeps it open too, so that the terminal never hangs up."""
        self._input: InputPipe | None = None
        self._keys = b""
        self._expected_echo = b""
        self._watched: dict[int, int] = {}

    def open(self) -> tuple[int, int, int]:
        """Return the command's three descriptors, with -1 for no input. Raises OSError; `close` then cleans up."""
        wanted = self._wanted
        if "terminal" in (wanted.stdin, wanted.stdout, wanted.stderr):
            self._open_terminal()
        stdin = self._terminal if wanted.stdin == "terminal" else -1
        if wanted.stdin == "pipe":
            self._input = InputPipe()
            stdin = self._input.run_fd
        stdout = self._open_output(wanted.stdout, STDOUT)
        stderr = stdout if wanted.stderr == "stdout" else self._open_output(wanted.stderr, STDERR)
        self._watch()
        return stdin, stdout, stderr

    def _open_terminal(self) -> None:
        import termios  # it would enlarge every shim

        self._master, self._terminal = os.openpty()
        os.set_blocking(self._master, False)
        self._outputs[self._master] = TERMINAL
        self._resize(self._wanted.rows, self._wanted.columns)
        modes = termios.tcgetattr(self._terminal)
        modes[_OUTPUT_FLAGS] &= ~termios.ONLCR  # the client's terminal adds the carriage returns
        if self._wanted.stdout != "terminal":
            modes[_LOCAL_FLAGS] &= ~termios.ECHO  # in a pipeline, the client's terminal edits and echoes the lines
        termios.tcsetattr(self._terminal, termios.TCSANOW, modes)

    def _open_output(self, wanted: str, kind: int) -> int:
        if wanted == "terminal":
            return self._terminal
        read_fd, write_fd = os.pipe2(os.O_CLOEXEC)
        os.set_blocking(read_fd, False)
        self._outputs[read_fd] = kind
        self._write_ends.append(write_fd)
        return write_fd

    def release_pipes(self) -> None:
        while self._write_ends:
            os.close(self._write_ends.pop())

    def owns(self, fd: int) -> bool:
        return fd in self._watched or self.link.owns(fd)

    def handle(self, fd: int) -> None:
        if self.link.owns(fd):
            for message in self.link.receive():
                self._take(message)
            self.link.flush()
        elif fd in self._outputs:
            if not self.link.is_full:
                self._read(fd)
        elif self._input is not None and (taken := self._input.write()):
            self.link.send(stream_messages.TAKEN, b"%d" % taken)
        if self._keys:
            with suppress(OSError):  # the terminal is full
                self._keys = self._keys[os.write(self._master, self._keys) :]

    def poll(self) -> None:
        """Call this after every event, and at `link.poll_at`."""
        self.link.poll()
        pipe = self._input
        if pipe is not None and self.link.is_abandoned and not pipe.has_ended:
            pipe.has_ended = True
            self._log.note(log_format.SUPERVISOR, self._run, "the client is gone, so standard input ends here")
        if pipe is not None and pipe.is_due_to_close:
            self._set_events(pipe.fd, 0)
            pipe.close_writer()
        self._watch()

    def drain(self) -> None:
        """Read the last output of a process, whether or not the window is full."""
        for fd in list(self._outputs):
            for _ in range(DRAIN_READS_MAX):
                if not self._read(fd):
                    break

    def close(self) -> None:
        self.release_pipes()
        for fd in list(self._outputs):
            self._close_output(fd)
        if self._terminal >= 0:
            os.close(self._terminal)
        if self._input is not None:
            self._set_events(self._input.fd, 0)
            self.link.send(stream_messages.TAKEN, b"%d" % self._input.close())
        self.link.close(self._wanted.sandbox)

    def _take(self, message: Message) -> None:
        match message.kind:
            case stream_messages.INPUT if self._input is not None:
                self._input.add(message.number, message.payload)
            case stream_messages.KEYS if self._wanted.stdin == "terminal":
                self._type(message.payload)
            case stream_messages.SIGNAL if message.number in _KEYS_OF_SIGNALS:
                self._signal(message.number)
            case stream_messages.RESIZE if self._master >= 0:
                self._resize(*divmod(message.number % 2**32, 2**16))
            case stream_messages.CLOSE if message.number in (STDOUT, STDERR):
                for fd, kind in list(self._outputs.items()):
                    if kind == message.number:
                        self._close_output(fd)

    def _type(self, keys: bytes) -> None:
        self._keys = (self._keys + keys)[:PAYLOAD_BYTES_MAX]
        if self._wanted.stdout == "terminal":
            self._expected_echo = (self._expected_echo + keys.replace(b"\r", b"\n"))[:PAYLOAD_BYTES_MAX]

    def _signal(self, number: int) -> None:
        """Do what a terminal does for Ctrl-C, but without discarding the pending output."""
        import termios

        with suppress(OSError, termios.error):
            group = self.pid
            if self._wanted.stdin == "terminal":
                if not termios.tcgetattr(self._master)[_LOCAL_FLAGS] & termios.ISIG:
                    self._keys += _KEYS_OF_SIGNALS[number]  # the program reads this key itself
                    return
                group = os.tcgetpgrp(self._master)
            if group > 0:
                os.killpg(group, number)

    def _resize(self, rows: int, columns: int) -> None:
        with suppress(OSError):
            fcntl.ioctl(self._master, _TIOCSWINSZ, struct.pack("HHHH", rows, columns, 0, 0))

    def _read(self, fd: int) -> bool:
        kind = self._outputs[fd]
        try:
            data = os.read(fd, PAYLOAD_BYTES_MAX)
        except OSError:
            return False
        if not data:
            if kind != TERMINAL:
                self._close_output(fd)
            return False
        is_stdout = kind == STDOUT or (kind == TERMINAL and self._wanted.stdout == "terminal")
        if logged := self._without_echo(data) if kind == TERMINAL else data:
            self._log.output(log_format.STDOUT if is_stdout else log_format.STDERR, self._run, memoryview(logged))
        self.link.send(kind, data)
        return True

    def _without_echo(self, output: bytes) -> bytes:
        """Keep typed text out of the log, because it may be a token. Its line breaks stay."""
        expected = self._expected_echo
        length = 0
        while length < min(len(output), len(expected)) and output[length] == expected[length]:
            length += 1
        echo = output[:length]
        is_unfinished = len(echo) == len(output)
        self._expected_echo = expected[len(echo) :] if is_unfinished else b""
        return b"\n" * echo.count(b"\n") + output[len(echo) :]

    def _close_output(self, fd: int) -> None:
        self._set_events(fd, 0)
        os.close(fd)
        del self._outputs[fd]

    def _watch(self) -> None:
        for fd in self._outputs:
            events = 0 if self.link.is_full else select.EPOLLIN
            if fd == self._master and self._keys:
                events |= select.EPOLLOUT
            self._set_events(fd, events)
        if self._input is not None:
            may_write = self._input.awaits_room and not self.link.is_full  # each write adds a message
            self._set_events(self._input.fd, select.EPOLLOUT if may_write else 0)

    def _set_events(self, fd: int, events: int) -> None:
        """A descriptor without events leaves the set, because epoll would still report the end of its pipe."""
        if self._watched.get(fd, 0) == events:
            return
        if self._watched.pop(fd, 0):
            self._epoll.unregister(fd)
        if events:
            self._epoll.register(fd, events)
            self._watched[fd] = events
