"""Give the command of `gpulayer run` standard streams like its client's: a terminal or a pipe for each.

The shim owns them, so they outlive the client and the daemon. All output is logged, and stream_link.py delivers it.
"""

import fcntl
import os
import select
import signal
import struct
import termios
import time
from contextlib import suppress
from typing import NamedTuple

from gpulayer.shim import log_format, stream_messages
from gpulayer.shim.log_writer import LogWriter
from gpulayer.shim.stream_echo import EchoFilter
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
    """As in model/jobs/run/origin.py."""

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
        self._echo = EchoFilter()
        self._edits_lines = wanted.stdin == "terminal" and wanted.stdout != "terminal"
        """In a pipeline, the client's own terminal edits and echoes the lines."""
        self._echoes = True
        self._last_signal: Message | None = None
        self._watched: dict[int, int] = {}
        self._background_names = b""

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
        self._master, self._terminal = os.openpty()
        os.set_blocking(self._master, False)
        self._outputs[self._master] = TERMINAL
        self._resize(self._wanted.rows, self._wanted.columns)
        modes = termios.tcgetattr(self._terminal)
        modes[_OUTPUT_FLAGS] &= ~termios.ONLCR  # the client's terminal adds the carriage returns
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

    @property
    def has_piped_stdout(self) -> bool:
        """Whether a process can still write to the pipe or file that is the client's standard output."""
        return STDOUT in self._outputs.values()

    def attach(self, fd: int, *, is_relayed: bool) -> None:
        self.link.attach(fd, is_relayed=is_relayed)
        if self.link.is_released:  # the first message may have been confirmed or dropped
            self.link.send(stream_messages.BACKGROUND, self._background_names)

    def release_client(self, names: str) -> None:
        """Tell the client, once, that only these background processes are left. Their output is still logged."""
        if self.link.is_released:
            return
        self.link.is_released = True
        self._background_names = names.encode(errors="replace")
        if self._input is not None:
            self.link.send(stream_messages.TAKEN, b"%d" % self._input.taken_bytes())
        self.link.send(stream_messages.BACKGROUND, self._background_names)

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

    def poll(self, *, has_daemon: bool) -> None:
        """Call this after every event, and at `link.poll_at`."""
        was_abandoned = self.link.is_abandoned or self.link.is_released
        self.link.poll(has_daemon=has_daemon)
        pipe = self._input
        if pipe is not None and not pipe.has_ended and self.link.is_abandoned and not was_abandoned:
            # The pipe stays open, because the command would take its end for the end of the data.
            self._log.note(log_format.SUPERVISOR, self._run, "the client is gone, so standard input waits for it")
        if pipe is not None and pipe.is_due_to_close:
            self._set_events(pipe.fd, 0)
            pipe.close_writer()
        self._watch()

    def tell(self, text: str) -> None:
        self.link.send(stream_messages.NOTE, f"gpulayer: {text}\n".encode(errors="replace"))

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
                self._signal(message)
            case stream_messages.RESIZE if self._master >= 0:
                self._resize(*divmod(message.number % 2**32, 2**16))
            case stream_messages.CLOSE if message.number in (STDOUT, STDERR):
                for fd, kind in list(self._outputs.items()):
                    if kind == message.number:
                        self._close_output(fd)

    def _type(self, keys: bytes) -> None:
        self._keys = (self._keys + keys)[:PAYLOAD_BYTES_MAX]
        # A line editor turns both modes off, and then echoes by itself.
        has_editor = not self._edits_lines and not self._has_mode("ICANON")
        if self._has_mode("ECHO") or has_editor:
            self._echo.note_keys(keys, time.monotonic())

    def _signal(self, message: Message) -> None:
        """Do what a terminal does for Ctrl-C, but without discarding the pending output."""
        if message == self._last_signal:
            return
        self._last_signal = message
        has_keyboard = self._wanted.stdin == "terminal"
        if has_keyboard and not self._has_mode("ISIG"):
            self._type(_KEYS_OF_SIGNALS[message.number])  # the program reads this key itself
            return
        with suppress(OSError):
            group = os.tcgetpgrp(self._master) if has_keyboard else self.pid
            if group > 0:
                os.killpg(group, message.number)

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
        if self._edits_lines:
            self._report_echo()  # before the prompt for a password
        echo, own = self._echo.split(data, time.monotonic()) if kind == TERMINAL else (b"", data)
        is_stdout = kind == STDOUT or (kind == TERMINAL and self._wanted.stdout == "terminal")
        if logged := b"\n" * echo.count(b"\n") + own:
            self._log.output(log_format.STDOUT if is_stdout else log_format.STDERR, self._run, memoryview(logged))
        if shown := own if self._edits_lines else data:
            self.link.send(kind, shown)
        return True

    def _report_echo(self) -> None:
        echoes = self._has_mode("ECHO")
        if echoes != self._echoes:
            self._echoes = echoes
            self.link.send(stream_messages.ECHO, b"1" if echoes else b"")

    def _has_mode(self, name: str) -> bool:
        try:
            return bool(termios.tcgetattr(self._master)[_LOCAL_FLAGS] & getattr(termios, name))
        except termios.error:
            return True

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
