"""gpulayer top. optional/top/ has its layout and its terminal handling."""

import sys
import threading
import time
from collections.abc import Callable

from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.render import print_json
from gpulayer.client.connecting.stream import OutageReporter
from gpulayer.client.sync import Client
from gpulayer.model.errors import GpulayerError, PermissionDenied
from gpulayer.optional.top import terminal
from gpulayer.optional.top.screen import Link, View, layout, pressed, snapshot
from gpulayer.optional.top.tables import Tables
lazy from gpulayer.wire.api.overview import Overview

# The age of the data is redrawn this often.
_TICK_SECONDS = 1.0
_RETRY_SECONDS = 1.0


@Help(
    examples={
        "Watch the cluster.": "gpulayer top",
        "Print every row once.": "gpulayer top --once",
        "Print a snapshot for a script.": "gpulayer top --json",
    }
)
def top(*, once: bool = False, json: bool = False, connection: Connection = LOCAL) -> int:
    """Show nodes, GPUs, jobs, the queue and request rates, live.

    Press 1 to 5 or Tab for a page, the arrow keys to scroll, / to filter and q to quit.

    Parameters
    ----------
    once
        Print one snapshot with every row. This is the default without a terminal.
    json
        Print one snapshot as JSON.
    """
    client = connection.client()
    overview = client.overview()
    if json:
        print_json(overview)
    elif once or not terminal.is_interactive():
        for line in snapshot(Tables(overview), terminal.size()[0] if sys.stdout.isatty() else None):
            print(terminal.painted(line))
    else:
        try:
            _show(client, overview)
        except terminal.Ended as ended:
            return ended.exit_code
    return 0


def _show(client: Client, overview: Overview) -> None:
    with terminal.Terminal() as screen:
        follower, tables, view = _Follower(client, overview, screen.wake), Tables(overview), View()
        threading.Thread(target=follower.run, daemon=True).start()
        while follower.failure is None:
            overview, arrived_at = follower.latest
            if overview is not tables.overview:
                tables = Tables(overview)
            link, (width, height) = Link(time.monotonic() - arrived_at, follower.error), terminal.size()
            frame = layout(tables, view, link, width, height)
            screen.draw(frame.lines, width)
            for key in screen.keys(_TICK_SECONDS):
                if (changed := pressed(view, key, frame)) is None:
                    return
                if changed.page != view.page:  # the next key scrolls the new page
                    frame = layout(tables, changed, link, width, height)
                view = changed
        raise follower.failure


class _Follower:
    """Keeps the latest overview, and reconnects for as long as it takes."""

    def __init__(self, client: Client, overview: Overview, wake: Callable[[], None]) -> None:
        self.latest = overview, time.monotonic()
        self.error = ""
        self.failure: Exception | None = None
        """An error that retrying cannot fix, such as a revoked token."""
        self._client = client
        self._wake = wake
        client.absence = OutageReporter(self._on_outage)

    def _on_outage(self, is_away: bool) -> None:
        if is_away:
            self.error = "the node is unreachable"

    def run(self) -> None:
        while self.failure is None:
            try:
                for overview in self._client.follow_overview():
                    self.latest = (overview, time.monotonic())
                    self.error = ""
                    self._wake()
            except Exception as error:  # noqa: BLE001
                if isinstance(error, GpulayerError) and not isinstance(error, PermissionDenied):
                    self.error = error.message
                else:
                    self.failure = error
            self._wake()
            time.sleep(_RETRY_SECONDS)
