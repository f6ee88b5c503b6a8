"""Start and stop the private node of a local run, and handle signals meanwhile.

A *local run* is a job that runs in the foreground without a daemon (local_run.py). Its *private node* is a child
process that runs the daemon's code as a one-node cluster, for this command only (optional/local/node.py). The child
reports its temporary data directory and its readiness as JSON lines on stdout. Closing its stdin makes it stop the job,
move the job's files to local-results, and exit.

The first Ctrl-C raises KeyboardInterrupt during the start, cancels the job while it runs (local_run.py sets that), and
kills the node during the shutdown. A second one always kills the node. After a kill, `_tidy_up` does the node's
clean-up.
"""

import json
import os
import select
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from types import FrameType
from typing import Any

from gpulayer.cli.connection import Connection
from gpulayer.cli.render import note
from gpulayer.client.connecting.stream import OutageReporter
from gpulayer.client.internal import connect_as_account
from gpulayer.client.sync import Client
from gpulayer.model.errors import BY_CODE, GpulayerError, Unreachable
from gpulayer.model.locations import LOCAL_RESULTS_NAME
from gpulayer.runtime.process.child_env import without_users_modules
lazy from gpulayer.runtime.storage.local_run_dirs import end_runs, remove_all_but_results

# Added to the job's stop grace. A node whose replicas have ended exits within 0.1 s.
END_SECONDS_MAX = 30.0
END_POLL_SECONDS = 0.2
_LAST_LINES = 5


class Signals:
    """Handles Ctrl-C, SIGTERM and SIGHUP. The first signal's action depends on the phase, and the second kills."""

    def __init__(self) -> None:
        self.first: int | None = None
        """The number of the first signal that was received."""
        self.is_urgent = False
        """Whether a signal has asked to kill the node, without the job's grace period."""
        self.kill: Callable[[], None] = lambda: None
        """Called on the second signal."""
        self._on_first: Callable[[], None] = self.break_off
        self._before: dict[int, Any] = {}

    def __enter__(self) -> Signals:
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            # Respect signals that nohup or a background shell has set to be ignored.
            if signal.getsignal(number) is not signal.SIG_IGN:
                self._before[number] = signal.signal(number, self._handle)
        return self

    def __exit__(self, *exc: object) -> None:
        for number, handler in self._before.items():
            signal.signal(number, handler)

    def on_first(self, what: Callable[[], None]) -> None:
        """Set the action for the first signal. It runs in the handler, between any two steps of the main thread."""
        self._on_first = what

    def break_off(self) -> None:
        raise KeyboardInterrupt

    def hurry(self) -> None:
        self.is_urgent = True
        self.kill()

    def _handle(self, number: int, frame: FrameType | None) -> None:
        if self.first is None:
            self.first = number
            self._on_first()
        else:
            self.hurry()


@contextmanager
def private_node(
    connection: Connection, signals: Signals, grace_seconds: float, *, needs_engine: bool
) -> Iterator[Client]:
    """Run a private node for the block. Stopping it and its replicas may take a little over `grace_seconds`."""
    signals.on_first(lambda: None)  # checked below
    node = _Node(connection.data_dir, signals, needs_engine=needs_engine)
    try:
        if signals.first is not None:
            raise KeyboardInterrupt
        signals.on_first(signals.break_off)
        client = node.client()
        try:
            yield client
        except Unreachable as error:
            if signals.is_urgent:
                raise KeyboardInterrupt from None
            raise node.why_it_ended() or error from None
    finally:
        node.close(grace_seconds)


class _Node:
    """The node's process. It stops everything when its stdin closes, and therefore also when this process is killed."""

    def __init__(self, data_dir: str | None, signals: Signals, *, needs_engine: bool) -> None:
        self._signals = signals
        self._directory: Path | None = None
        self._is_ready = False
        # An anonymous file needs no clean-up.
        self._log = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115
        arguments = [] if data_dir is None else [os.path.abspath(os.path.expanduser(data_dir))]
        self._process = subprocess.Popen(
            [sys.executable, "-P", "-m", "gpulayer.optional.local.node", *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self._log,
            env=without_users_modules(os.environ) | ({} if needs_engine else {"GPULAYER_CONTAINER_ENGINE": "off"}),
            # A separate session keeps Ctrl-C and Ctrl-Z from reaching it.
            start_new_session=True,
        )
        signals.kill = self._process.kill

    def client(self) -> Client:
        """Return a client once the node is ready. Raises GpulayerError with the node's error or its last log lines."""
        assert self._process.stdout is not None
        for line in self._process.stdout:
            message = json.loads(line)
            if "error" in message:
                error = message["error"]
                kind = BY_CODE.get(error["kind"], GpulayerError)
                raise kind(error["message"], hint=error["hint"], code=error["code"])
            if "directory" in message:
                self._directory = Path(message["directory"])
            if "ready" in message:
                self._is_ready = True
                assert self._directory is not None
                client = connect_as_account(self._directory)
                client.absence = _NodeLiveness(self)
                return client
        self._process.wait()
        raise self.why_it_ended() or AssertionError("it has ended")

    @property
    def has_ended(self) -> bool:
        return self._process.poll() is not None

    def why_it_ended(self) -> GpulayerError | None:
        """Return an error that describes the node's exit, or None if it is still running."""
        code = self._process.poll()
        if code is None:
            return None
        how = f"was killed by signal {-code}" if code < 0 else f"exited with code {code}"
        self._log.seek(0)
        last = self._log.read().decode(errors="replace").strip().splitlines()[-_LAST_LINES:]
        output = f": {' | '.join(last)}" if last else ""
        return GpulayerError(
            f"the private node (pid {self._process.pid}) {how}{output}", hint="its replicas were stopped"
        )

    def close(self, grace_seconds: float) -> None:
        self._signals.on_first(self._signals.hurry)
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.close()
        if not self._is_ready:
            self._process.terminate()  # it may not be watching its stdin yet
        self._wait_for_end(grace_seconds)
        self._log.close()
        if self._directory is None:
            return
        if self._directory.exists():
            _tidy_up(self._directory, self._signals)
        with suppress(OSError):  # if stderr is closed, the notices stay for the next run
            _report_results(self._directory)

    def _wait_for_end(self, grace_seconds: float) -> None:
        assert self._process.stdout is not None
        output = self._process.stdout.fileno()
        deadline = time.monotonic() + grace_seconds + END_SECONDS_MAX
        while True:
            # Its stdout closes however it ends.
            readable, _, _ = select.select([output], [], [], END_POLL_SECONDS)
            if readable and not os.read(output, 4096):
                self._process.wait()
                return
            if self._signals.is_urgent or time.monotonic() >= deadline:
                self._process.kill()


class _NodeLiveness(OutageReporter):
    """Stops a stream from reconnecting once the node's process has ended."""

    def __init__(self, node: _Node) -> None:
        super().__init__(
            lambda is_away: note(f"gpulayer: the private node {'does not respond' if is_away else 'is back'}")
        )
        self.private_node = node

    def lasts(self, seconds: float) -> None:
        if self.private_node.has_ended:
            raise Unreachable("the private node has ended")
        super().lasts(seconds)


def _tidy_up(directory: Path, signals: Signals) -> None:
    """Remove the processes and files that a killed node has left."""
    for process in end_runs(directory, at_once=lambda: signals.is_urgent):
        note(f"warning: pid {process.pid} ({process.comm}) is stuck in the kernel and cannot be killed; see dmesg")
    try:
        is_gone = remove_all_but_results(directory)
    except OSError as error:
        note(f"warning: the files of this run cannot be moved ({error.strerror}), and are in {directory}/sandboxes")
        return
    if not is_gone:
        note(f"warning: cannot remove {directory}; remove it manually")


def _report_results(directory: Path) -> None:
    """Say where this run's files are, after the notices about other runs (runtime/storage/local_results.py)."""
    root = directory.parent.parent / LOCAL_RESULTS_NAME
    own = list(root.glob(f"*-{directory.name}"))
    for notice in sorted(root.glob(".*.kept")):
        result = root / notice.stem.removeprefix(".")
        if result in own:
            continue
        if result.exists():
            note(f"gpulayer: the files of an earlier run are in {_place_of_files(result)}")
        notice.unlink(missing_ok=True)
    for result in own:
        note(f"gpulayer: the files of this run are in {_place_of_files(result)}")
        (root / f".{result.name}.kept").unlink(missing_ok=True)


def _place_of_files(result: Path) -> Path:
    replicas = list(result.iterdir())
    return replicas[0] if len(replicas) == 1 else result
