"""Connect this process's standard streams and signals to a command (shim/stream_messages.py)."""

import os
import signal
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Literal

from gpulayer.cli.run.keyboard import Keyboard
from gpulayer.cli.run.piped_input import PipedInput
from gpulayer.cli.run.streams import OutputWriter, terminal_size
from gpulayer.client.connecting.session import Session
from gpulayer.model.jobs.replicas.session import Frame, Kind
from gpulayer.shim import stream_messages
from gpulayer.shim.stream_messages import Message
from gpulayer.system.console import Wakeups

# Nothing announces `fg`, or that a pager has left the terminal.
POLL_SECONDS = 0.5
_FORWARDED = (signal.SIGINT, signal.SIGQUIT)

Ending = Literal["ended", "background", "replaced", "cut", "timeout"]


@contextmanager
def handling(handlers: Mapping[signal.Signals, Callable[..., None]]) -> Iterator[None]:
    """Handle signals within the block, except for those that nohup or `&` in a script has set to be ignored."""
    wanted = [number for number in handlers if signal.getsignal(number) is not signal.SIG_IGN]
    before = {number: signal.signal(number, handlers[number]) for number in wanted}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


class Relay:
    """Lasts through the connections and attempts of one job."""

    def __init__(self, streams: Mapping[str, object], wakeups: Wakeups, *, is_first_client: bool) -> None:
        """A later client, from `job attach`, has neither the job's piped input nor the start of its output."""
        self._wakeups = wakeups
        self._is_first_client = is_first_client
        self.output = OutputWriter(wakeups.wake)
        self._input = PipedInput() if streams["stdin"] == "pipe" and is_first_client else None
        has_keyboard = streams["stdin"] == "terminal" and os.isatty(0)
        self._keyboard = Keyboard(sends_lines=streams["stdout"] != "terminal") if has_keyboard else None
        self._last_signal: Message | None = None
        self._owes_echo = False
        self.received = 0
        """The number of the attempt's next message."""
        self.has_gap = False
        self.has_written_stdout = False
        self.background_names: str | None = None
        """Set once the command has exited with 0, and these processes keep its job running."""
        self.is_interrupted = False
        """The last thing that the user has typed is Ctrl-C."""

    @property
    def owes_input(self) -> bool:
        return self._input is not None and not self._input.has_ended

    def begin_attempt(self) -> bool:
        """Return False if the new attempt cannot get all of the input."""
        self.output.flush()
        self.output.delivered = 0
        self.received = 0
        self._last_signal = None
        return self._input is None or self._input.rewind()

    def run(self, session: Session, deadline: float) -> Ending:
        """Relay over one connection. Raises Unreachable, and OSError if the output cannot be written."""
        handlers: dict[signal.Signals, Callable[..., None]] = dict.fromkeys(_FORWARDED, self._take_signal)
        if self._keyboard is not None:
            handlers[signal.SIGTSTP] = self._keyboard.suspend
        with handling(handlers):
            try:
                return self._relay(session, deadline)
            finally:
                if self._keyboard is not None:
                    self._keyboard.release()

    def _take_signal(self, number: int, _: object) -> None:
        self.is_interrupted = True
        self._last_signal = Message(stream_messages.SIGNAL, number, os.urandom(8))
        if self._keyboard is not None and self._keyboard.is_silenced and number == signal.SIGINT:
            self._owes_echo = True  # a signal handler must not enter the output's queue

    def _relay(self, session: Session, deadline: float) -> Ending:
        for message in self._input.unconfirmed if self._input is not None else ():
            _send(session, message)
        reported: list[Message] = []
        while session.result is None:
            if self.output.failure is not None:
                raise self.output.failure
            if time.monotonic() > deadline:
                return "timeout"
            if self._owes_echo:
                self._owes_echo = False
                self.output.echo(b"^C")
            state = self._state()
            for message in state:
                if message not in reported:
                    _send(session, message)
            reported = state

            inputs = [0] if self._wants_input() and session.can_send else []
            frames, readable = session.poll([self._wakeups.descriptor, *inputs], POLL_SECONDS)
            for frame in frames:
                if ending := self._receive(stream_messages.decode(frame.payload)):
                    return ending
            if self._wakeups.descriptor in readable:
                self._wakeups.read()
            if 0 in readable and (piece := self._read_input()) is not None:
                _send(session, piece)
        return "cut"

    def _state(self) -> list[Message]:
        """Return what the shim must know of this client. Each connection gets all of it, and then the changes."""
        rows, columns = terminal_size()
        state = [
            Message(stream_messages.CONFIRM, self.output.delivered),
            Message(stream_messages.RESIZE, rows * 2**16 + columns),
        ]
        if self._last_signal is not None:
            state.append(self._last_signal)
        # `| head` ends the command with SIGPIPE. But tee also dies of Ctrl-C or of a closed terminal, and the command
        # must then still be able to save, or to go on.
        closed = self.output.closed
        if self._is_first_client and not self.is_interrupted and not self.output.has_hung_up:
            state += [Message(stream_messages.CLOSE, kind) for kind in closed]
        return state

    def _wants_input(self) -> bool:
        if self._keyboard is not None:
            return self._keyboard.claim()
        return self._input is not None and self._input.wants_more

    def _read_input(self) -> Message | None:
        if self._keyboard is not None:
            keys = self._keyboard.read()
            if keys is not None and keys.payload.strip():  # Enter alone is only impatience
                self.is_interrupted = False
            return keys
        return None if self._input is None else self._input.read()

    def _receive(self, message: Message) -> Ending | None:
        if message.kind == stream_messages.REPLACED:
            return "replaced"
        if message.number < self.received:
            return None  # an earlier connection has brought it
        if message.number > self.received and self._is_first_client:
            self.has_gap = True
        self.received = message.number + 1
        if message.kind == stream_messages.TAKEN and self._input is not None:
            self._input.confirm(int(message.payload))
        if message.kind == stream_messages.ECHO and self._keyboard is not None:
            self._keyboard.set_echo(bool(message.payload))
        if message.kind == stream_messages.STDOUT:
            self.has_written_stdout = True
        self.output.put(message)
        if message.kind == stream_messages.BACKGROUND:
            self.background_names = message.payload.decode(errors="replace")
            return "background"
        return "ended" if message.kind == stream_messages.END else None


def _send(session: Session, message: Message) -> None:
    session.send(Frame(Kind.DATA, message.encode()))
