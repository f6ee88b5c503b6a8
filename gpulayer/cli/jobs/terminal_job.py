"""Follow an interactive job: wait for its start, attach to its terminal, and reconnect after an outage.

A job from `submit -it` has a terminal on its node, which outlives this client. After a lost connection, the client
attaches again with the *offset* of the output that it has shown. Ctrl-] d detaches and leaves the job running, and
`gpulayer job attach` returns to it. The node stops a job that stays *unattended*, without any client, for 15 minutes.
If the job starts again, as after a preemption, the client attaches to that new *attempt*.
"""

import signal
import sys
import time
from contextlib import closing, suppress

from gpulayer.cli import terminal
from gpulayer.cli.argv import is_prompt
from gpulayer.cli.errors import Interrupted
from gpulayer.cli.jobs.follow import exit_code_of, left_running
from gpulayer.cli.jobs.log_printer import LogPrinter
from gpulayer.cli.jobs.progress import BatchProgress
from gpulayer.cli.render import note, reason_code
from gpulayer.client.connecting.session import Session
from gpulayer.client.methods.waits import ENDED_STATES, waiting_for
from gpulayer.client.run.earlier_code import snapshot_in
from gpulayer.client.sync import Client, Job
from gpulayer.client.sync_base import open_session
from gpulayer.model.errors import GpulayerError, NotFound, Refused, Unreachable, WaitTimeout, escaped
from gpulayer.model.jobs.replicas.session import PAYLOAD_BYTES_MAX, Frame, Kind
from gpulayer.model.jobs.run.code import changed_text
from gpulayer.model.reasons.starts import SETTING_UP
from gpulayer.model.units import format_duration
from gpulayer.system import console
lazy from gpulayer.files.snapshots.sparing import edited_sources
lazy from gpulayer.wire.api.jobs import JobStatusJson, ReplicaJson

# As in shim/terminal.py, which enforces it.
UNATTENDED_SECONDS_MAX = 15 * 60.0
RETRY_SECONDS = 0.25
# The first connection may fail for a moment while the run starts. After this long, the client reports why.
QUIET_SECONDS = 2.0
# A terminal has no end of input, only the key Ctrl-D, which is lost when a program such as bash changes the mode.
END_OF_INPUT_SECONDS = 0.25
ESCAPE, DETACH = b"\x1d", b"d"  # Ctrl-] d


class TerminalJob:
    """Connects this terminal to one replica's.

    `is_new` means that this command has submitted the job, so leaving before the start cancels it. `is_local` means
    that the job runs without a daemon and ends with this command, so the user cannot detach.
    """

    def __init__(
        self, client: Client, job: Job, replica: int = 0, *, is_new: bool = False, is_local: bool = False
    ) -> None:
        self._client = client
        self._job = job
        self._index = replica
        self._is_new = is_new
        self._is_local = is_local
        self._attempt = self._offset = 0
        """The attempt that was last attached, and how much of its output has been shown."""
        self._ended_attempt = 0
        self._connected_at = 0.0
        self._has_keyboard = console.is_terminal(0)
        self._is_escaped = False
        self._has_input = True
        self._is_at_line_start = True

    def follow(self, wait_seconds: float | None = None) -> int:
        """Return the job's exit code, or 0 after detaching. `wait_seconds` limits the wait for the start."""
        # nohup has set SIGHUP to be ignored, and a local run has handlers of its own.
        handled = [each for each in console.LEAVING if signal.getsignal(each) is signal.SIG_DFL]
        for each in handled:
            signal.signal(each, self._on_exit_signal)
        try:
            return self._follow(wait_seconds)
        except OSError:  # a write to the closed terminal can precede the signal
            self._cancel_if_unused()
            raise
        finally:
            for each in handled:
                signal.signal(each, signal.SIG_DFL)

    def _on_exit_signal(self, number: int, _: object) -> None:
        signal.signal(number, signal.SIG_IGN)  # both the shell and the kernel send SIGHUP
        try:
            self._cancel_if_unused()
        finally:
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)

    def _cancel_if_unused(self) -> None:
        if self._is_new and not self._attempt:
            self._cancel()

    def _follow(self, wait_seconds: float | None) -> int:
        lost_at: float | None = None
        is_reported = False
        try:
            while True:
                replica = None
                try:
                    status, replica = self._wait(None if self._attempt else wait_seconds)
                    if replica is None:
                        return self._finish(status)
                    self._announce(replica)
                    with terminal.resizes() as resized, closing(self._open()) as session, terminal.raw_mode():
                        left_because = self._relay(session, resized, replica["attempt"])
                except (Unreachable, Refused) as error:
                    if isinstance(error, Refused) and error.code != "replica_ended":
                        raise
                    if replica is None and (self._is_local or not self._attempt):
                        raise  # there is no terminal to return to
                    if lost_at is None or self._connected_at > lost_at:
                        lost_at = time.monotonic()
                        is_reported = False
                    is_overdue = self._attempt or time.monotonic() > lost_at + QUIET_SECONDS
                    if isinstance(error, Unreachable) and is_overdue and not is_reported:
                        self._note(f"{error.message}; reconnecting (Ctrl-C stops trying)")
                        is_reported = True
                    if time.monotonic() > lost_at + UNATTENDED_SECONDS_MAX:
                        raise
                    time.sleep(RETRY_SECONDS)
                    continue
                if left_because:
                    self._note(f"{left_because}; {self._how_to_return()}")
                    return 0
                self._ended_attempt = replica["attempt"]
        except KeyboardInterrupt:
            raise self._interrupted() from None

    def _wait(self, seconds: float | None) -> tuple[JobStatusJson, ReplicaJson | None]:
        """Wait until the replica's command runs, or with None until the job has ended."""
        progress = BatchProgress(self._job, in_foreground=self._is_new or self._is_local)
        status = None
        is_setup_reported = False
        progress.begin()
        try:
            with closing(self._job.watch(seconds)) as statuses:
                for status in statuses:
                    progress.report(status)
                    if status["state"] in ENDED_STATES:
                        return status, None
                    replica = _replica_of(status, self._index)
                    if reason_code(replica["reason"]) == SETTING_UP.code:
                        if not is_setup_reported:
                            self._note(f"running the setup command; see gpulayer job logs -f {self._job.name}")
                        is_setup_reported = True
                    elif replica["state"] == "ended" and self._index:
                        return status, None
                    elif replica["state"] == "ended" and len(status["replicas"]) > 1:
                        if is_prompt(self._job.spec()["command"]):
                            self._cancel()  # the shells of a gang's other ranks would wait forever
                    elif replica["pid"] and replica["attempt"] > self._ended_attempt:
                        return status, replica
        except WaitTimeout:
            self._cancel()
            text = f"job {self._job.name} has not started after {format_duration(seconds or 0)}: {waiting_for(status)}"
            raise WaitTimeout(text, hint="it was cancelled; raise --wait") from None
        finally:
            progress.end()
        raise AssertionError("a watch ends with an ended state")

    def _announce(self, replica: ReplicaJson) -> None:
        """Report a new attempt, and drop the keys that were typed for the previous one."""
        if self._attempt and self._attempt != replica["attempt"]:
            self._attempt = replica["attempt"]
            self._offset = 0
            console.discard_input()
            self._note(f"the command has started again, as attempt {self._attempt} on {replica['node']}")

    def _open(self) -> Session:
        body = {"replica": self._index, "offset": self._offset, **terminal.size()}
        return open_session(self._client, self._job.id, "attach", body)

    def _relay(self, session: Session, resized: console.Wakeups, attempt: int) -> str:
        """Return why this client has left a job that keeps running, or "" when the run has ended."""
        is_attached = False
        ended_input_at = 0.0
        stdin = console.input_descriptor()
        while session.result is None:
            may_send = is_attached and session.can_send
            inputs = [resized.descriptor, stdin] if may_send and self._has_input else [resized.descriptor]
            frames, readable = session.poll(inputs, None if self._has_input else END_OF_INPUT_SECONDS)
            for frame in frames:
                if frame.kind == Kind.ENTRY:
                    is_attached = True
                    self._connected_at = time.monotonic()
                    self._attempt, self._offset = attempt, frame.fields(offset=int)[0]
                else:
                    console.write_all(1, frame.payload)
                    self._offset += len(frame.payload)
                    self._is_at_line_start = frame.payload.endswith((b"\n", b"\r"))
            if resized.descriptor in readable:
                terminal.send_size(session, resized)
            if stdin in readable:
                data = console.read_input(PAYLOAD_BYTES_MAX)
                self._has_input = bool(data)
                if not data and self._has_keyboard:
                    return "the terminal was closed"
                data, detaches = self._keys(data) if self._has_keyboard and not self._is_local else (data, False)
                for at in range(0, len(data), PAYLOAD_BYTES_MAX):
                    session.send(Frame(Kind.DATA, data[at : at + PAYLOAD_BYTES_MAX]))
                if detaches:
                    session.poll(seconds=0)  # sends the keys before the sequence
                    return "detached"
            elif may_send and not self._has_input and time.monotonic() > ended_input_at + END_OF_INPUT_SECONDS:
                ended_input_at = time.monotonic()
                session.send(Frame(Kind.DATA, b"\x04"))
        return "another client has attached" if session.result["replaced"] else ""

    def _keys(self, data: bytes) -> tuple[bytes, bool]:
        """Return the keys to send, and whether they end with the detach sequence. The escape key twice sends it."""
        keys = bytearray()
        for key in (data[at : at + 1] for at in range(len(data))):
            if self._is_escaped and key == DETACH:
                return bytes(keys), True
            if self._is_escaped:
                keys += ESCAPE if key == ESCAPE else ESCAPE + key
            elif key != ESCAPE:
                keys += key
            self._is_escaped = key == ESCAPE and not self._is_escaped
        return bytes(keys), False

    def _finish(self, status: JobStatusJson) -> int:
        if not self._attempt:  # it ended before this client could attach
            printer = LogPrinter(prefixed=False)
            with suppress(GpulayerError):
                for line in self._job.logs(replica=self._index):
                    if line.kind == "output":
                        printer.show(line)
            printer.close()
        self._note_edits(status)
        exit = next((each["last_exit"] for each in status["replicas"] if each["index"] == self._index), None)
        if self._attempt and exit and exit["ended_by"] == "itself" and exit["code"] is not None:
            return exit["code"]  # a shell's last status needs no explanation
        self._end_line()
        return exit_code_of(self._job, status)

    def _note_edits(self, status: JobStatusJson) -> None:
        if (snapshot := snapshot_in(status)) is None or sys.platform != "linux":
            return
        with suppress(OSError):  # the snapshot is on another machine
            if edited := edited_sources(snapshot):
                self._note(f"edited in the snapshot, and not in the project: {changed_text(edited)}")
                self._note(escaped(f"  copy what you want to keep from {snapshot}"))

    def _interrupted(self) -> Interrupted:
        if self._attempt or not self._is_new:
            self._end_line()
            return Interrupted(f"job {self._job.name} keeps running", hint=self._how_to_return())
        if not self._cancel():
            return left_running(self._job)
        return Interrupted(f"job {self._job.name} was cancelled", hint="submit it with --detach to leave it queued")

    def _cancel(self) -> bool:
        with suppress(GpulayerError, KeyboardInterrupt):
            self._job.cancel()
            return True
        return False

    def _how_to_return(self) -> str:
        name = f"{self._job.name}.{self._index}" if self._index else self._job.name
        limit = "" if self._index else f"; it is stopped after {format_duration(UNATTENDED_SECONDS_MAX)} unattended"
        return f"return with `gpulayer job attach {name}`{limit}"

    def _note(self, text: str) -> None:
        self._end_line()
        note(f"{BatchProgress.prefix}{text}")

    def _end_line(self) -> None:
        if not self._is_at_line_start and console.is_terminal(1):
            console.write_all(1, b"\n")
        self._is_at_line_start = True


def _replica_of(status: JobStatusJson, index: int) -> ReplicaJson:
    for replica in status["replicas"]:
        if replica["index"] == index:
            return replica
    raise NotFound(f"job {status['name']} has no replica {index}", hint=f"see gpulayer job status {status['name']}")
