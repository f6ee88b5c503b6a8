"""Find and connect to the daemon that --url, --token and --data-dir select."""

import gc
import os
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Annotated, ClassVar

from cyclopts import Group, Parameter

lazy from gpulayer.cli.render import note
lazy from gpulayer.client.connecting.address import UnixSocket
lazy from gpulayer.client.connecting.credential_notices import NOTICES
lazy from gpulayer.client.connecting.discovery import find_address
lazy from gpulayer.client.connecting.stream import OutageReporter
lazy from gpulayer.client.sync import Client, connect

# A daemon creates its socket about 0.1 s after its data directory, or later if it has a large log to read.
_START_SECONDS_MAX = 15.0
_START_POLL_SECONDS = 0.05
# At Python's default of 700, the collector walks a list of 10,000 jobs many times while it is read and printed.
_OBJECTS_PER_COLLECTION = 100_000


@Parameter(name="*", group=Group("Connection", sort_key=100))
@dataclass(frozen=True)
class Connection:
    """The defaults are $GPULAYER_URL, then this user's local daemon, then the cluster that this user is logged in
    to."""

    url: Annotated[
        str | None,
        Parameter(help="https://HOST:7450, http://127.0.0.1:7450 or unix:///path/gpulayer.sock ($GPULAYER_URL)."),
    ] = None
    token: Annotated[str | None, Parameter(help="API token ($GPULAYER_TOKEN).")] = None
    data_dir: Annotated[
        str | None, Parameter(help="Data directory of the daemon on this host ($GPULAYER_DATA_DIR).")
    ] = None

    # Called once in a command, when it first needs a daemon. app.py sets it.
    before_first_use: ClassVar[Callable[[Connection], None] | None] = None
    # Asks the daemon of the last client. errors.py calls it if a response lacks a key.
    ask_version: ClassVar[Callable[[], str] | None] = None

    def finds_a_daemon(self) -> bool:
        """Return whether there is a daemon to use, after waiting for one that starts or is started again."""
        if (prepare := Connection.before_first_use) is not None:
            Connection.before_first_use = None
            prepare(self)
        return self.names_a_daemon() or self.wait_for_start()

    def names_a_daemon(self) -> bool:
        """Return whether a URL or a login selects a daemon, or the local socket exists.

        Inside a job it is true, so that a submit never falls back to a local run on the job's own resources.
        """
        address = find_address(self.url, self.data_dir, os.environ)
        if not isinstance(address, UnixSocket) or self.url or (os.environ.get("GPULAYER_URL") and not self.data_dir):
            return True
        try:
            os.stat(address.path)
        except FileNotFoundError, NotADirectoryError:
            return bool(os.environ.get("GPULAYER_JOB_ID"))
        except OSError:
            pass  # connecting will report the permission problem
        return True

    def starting_daemon(self) -> int | None:
        """Return the pid of a daemon that has locked the data directory, and may not have created its socket yet."""
        address = find_address(self.url, self.data_dir, os.environ)
        if not isinstance(address, UnixSocket) or self.url:
            return None
        lock = os.path.join(os.path.dirname(address.path), "lock")
        try:
            with open(lock) as file:
                pid = int(file.read(32))
            # The pid may be stale. Trying the lock instead could keep a starting daemon from getting it.
            held = [os.path.join(f"/proc/{pid}/fd", name) for name in os.listdir(f"/proc/{pid}/fd")]
            return pid if any(os.path.realpath(path) == os.path.realpath(lock) for path in held) else None
        except OSError, ValueError:
            return None

    def wait_for_start(self) -> bool:
        """Wait for the socket of a daemon that is starting. Returns False if there is none."""
        pid = self.starting_daemon()
        if pid is None:
            return False
        note(f"note: waiting for the daemon (pid {pid}) to start")
        deadline = time.monotonic() + _START_SECONDS_MAX
        while time.monotonic() < deadline and not self.names_a_daemon():
            if self.starting_daemon() is None:
                return False
            time.sleep(_START_POLL_SECONDS)
        return True

    def client(self, *, meanwhile: str = "the job keeps running; Ctrl-C stops waiting") -> Client:
        """Connect to the daemon. `meanwhile` is added to the note that reports an outage."""

        def report_outage(is_away: bool) -> None:
            if is_away:
                note(f"no daemon responds; waiting for it to come back ({meanwhile})")
            else:
                note("the daemon is back")

        if not gc.isenabled():
            gc.freeze()  # otherwise the first collection would traverse everything that was imported
            gc.set_threshold(_OBJECTS_PER_COLLECTION)
            gc.enable()
        NOTICES.report = lambda text: note(f"warning: {text}")
        self.finds_a_daemon()
        client = connect(self.url, self.token, self.data_dir)
        client.absence = OutageReporter(report_outage)
        Connection.ask_version = lambda: client.status()["version"]
        return client


LOCAL = Connection()
