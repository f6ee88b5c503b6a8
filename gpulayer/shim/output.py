"""Fork a run's commands with pipes or a terminal for their output, and copy that output to the log."""

import fcntl
import os
import select
from collections.abc import Callable
from typing import NamedTuple

from gpulayer.shim import launch, linux, log_format
from gpulayer.shim.launch import Command, Launched
from gpulayer.shim.log_writer import LogWriter
from gpulayer.shim.prepared import Prepared
from gpulayer.shim.requests import Attempt
from gpulayer.shim.streams import Streams, WantedStreams
from gpulayer.shim.terminal import Terminal

# One read empties a pipe. This is a quarter of pipe-max-size, so that the pipes of dozens of replicas fit in an
# unprivileged user's pipe-user-pages-soft.
PIPE_BYTES = 256 * 1024


class Shared(NamedTuple):
    """The parts of a shim that all of its runs use."""

    attempt: Attempt
    nofile: tuple[int, int] | None
    epoll: select.epoll
    log: LogWriter
    buffer: memoryview


class Output:
    """The pipes of one run, including those of its pre-stop command."""

    def __init__(self, shared: Shared, run: int) -> None:
        self._shared = shared
        self._run = run
        self.pipes: dict[int, int] = {}
        """Read end -> stream."""
        self.on_stderr: Callable[[memoryview], None] | None = None
        self.terminal: Terminal | None = None
        self.streams: Streams | None = None
        self.prepared: Prepared | None = None
        """A waiting process that may become the next command."""
        self.prepared_seconds: float | None = None
        """If it has, the time that its imports took."""

    def launch(self, command: Command) -> Launched:
        """Fork a command whose output goes to the run's log. Raises OSError."""
        opened: list[int] = []
        try:
            stdout_read, stdout_write = _pipe(opened)
            stderr_read, stderr_write = _pipe(opened)
            launched = self._launch(command, stdout_write, stderr_write)
        except OSError:
            for fd in opened:
                os.close(fd)
            raise
        os.close(stdout_write)
        os.close(stderr_write)
        for fd, stream in ((stdout_read, log_format.STDOUT), (stderr_read, log_format.STDERR)):
            self.pipes[fd] = stream
            self._shared.epoll.register(fd, select.EPOLLIN)
        return launched

    def launch_in_terminal(self, command: Command, unattended_seconds_max: float | None) -> Launched:
        """Fork a command in a new terminal. Raises OSError."""
        self.terminal = Terminal(self._shared.epoll, self._shared.log, self._run, unattended_seconds_max)
        self.terminal.on_output = self.on_stderr
        command = command._replace(env={"TERM": "xterm"} | command.env, stdin_fd=self.terminal.run_fd)
        return self._launch(command, self.terminal.run_fd, self.terminal.run_fd)

    def launch_with_streams(self, command: Command, wanted: WantedStreams) -> Launched:
        """Fork the command of an attached `gpulayer run`. Raises OSError."""
        self.streams = Streams(wanted, self._shared.epoll, self._shared.log, self._run)
        stdin_fd, stdout_fd, stderr_fd = self.streams.open()
        launched = self._launch(command._replace(stdin_fd=stdin_fd), stdout_fd, stderr_fd)
        self.streams.release_pipes()
        self.streams.pid = launched.pid
        return launched

    def _launch(self, command: Command, stdout_fd: int, stderr_fd: int) -> Launched:
        attempt = self._shared.attempt
        command = command._replace(
            limits=attempt.limits, denied_devices=attempt.denied_devices, work_mount=attempt.work_mount
        )
        if (prepared := self.prepared) is not None:
            self.prepared = None
            outcome = prepared.become(command, stdout_fd=stdout_fd, stderr_fd=stderr_fd, cgroup=attempt.cgroup)
            if isinstance(outcome, Launched):
                self.prepared_seconds = prepared.seconds
                self.note("continuing in a prepared process")
                return outcome
            self.note(f"starting without the prepared process: {outcome}")
        return launch.launch(
            command, stdout_fd=stdout_fd, stderr_fd=stderr_fd, cgroup=attempt.cgroup, nofile=self._shared.nofile
        )

    def note(self, text: str, kind: int = log_format.SUPERVISOR) -> None:
        self._shared.log.note(kind, self._run, text)

    def read(self, fd: int) -> int:
        """Log one buffer of a pipe's output, and return its size. Closes the pipe at EOF."""
        buffer = self._shared.buffer
        try:
            size = os.readv(fd, [buffer])
        except BlockingIOError:
            return 0
        if not size:
            self._close_pipe(fd)
            return 0
        self._shared.log.output(self.pipes[fd], self._run, buffer[:size])
        if self.on_stderr is not None and self.pipes[fd] == log_format.STDERR:
            self.on_stderr(buffer[:size])
        return size

    def drain(self) -> None:
        """Log a process's last output. Reads at most one pipe capacity, as other processes may keep writing."""
        if self.terminal is not None:
            self.terminal.drain()
        if self.streams is not None:
            self.streams.drain()
        for fd in list(self.pipes):
            unread = fcntl.fcntl(fd, linux.F_GETPIPE_SZ)
            while unread > 0 and fd in self.pipes:
                size = self.read(fd)
                unread = unread - size if size else 0

    def close(self) -> None:
        """Close all pipes. A process outside the tree may still hold one; its output is discarded."""
        if self.terminal is not None:
            self.terminal.close()
        if self.streams is not None:
            self.streams.close()
        for fd in list(self.pipes):
            self._close_pipe(fd)

    def _close_pipe(self, fd: int) -> None:
        self._shared.epoll.unregister(fd)
        os.close(fd)
        del self.pipes[fd]


def _pipe(opened: list[int]) -> tuple[int, int]:
    read_fd, write_fd = os.pipe2(os.O_CLOEXEC)
    opened += (read_fd, write_fd)
    os.set_blocking(read_fd, False)
    try:
        fcntl.fcntl(read_fd, linux.F_SETPIPE_SZ, PIPE_BYTES)
    except OSError:
        pass  # over the user's pipe limit; the default 64 KiB only costs more wakeups
    return read_fd, write_fd
