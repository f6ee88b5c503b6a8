"""gpulayer ui."""

import gc
import os
import sys
from contextlib import suppress
from typing import Annotated

from cyclopts import Parameter

from gpulayer.cli.browser import has_desktop, open_browser
from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.options import Json
from gpulayer.cli.page_relay import LINK_SECONDS, PageRelay
from gpulayer.cli.render import make_stdout_private, note, print_json, print_now
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.units import format_duration


@Help(
    examples={
        "Open the page.": "gpulayer ui",
        "Only print its link.": "gpulayer ui --no-browser",
        "Use another local port.": "gpulayer ui --port 8000",
    }
)
def ui(
    *,
    port: Annotated[int | None, Parameter(metavar="N")] = None,
    no_browser: bool = False,
    json: Json = False,
    connection: Connection = LOCAL,
) -> None:
    """Open the cluster's web page in a browser, signed in with your rights, until Ctrl-C.

    The browser connects to this command on 127.0.0.1, which relays to the cluster. The printed link works once.

    Parameters
    ----------
    port
        The local port; 0 takes any free one. Default: 7453 if it is free.
    no_browser
        Only print the link.
    """
    gc.enable()
    if port is not None and not 0 <= port <= 65535:
        raise InvalidRequest(f"port: {port} is not a port number", hint="use 1 to 65535, or 0 for any free port")
    client = connection.client()
    role = client.whoami()["role"]
    make_stdout_private()
    relay = PageRelay(client, port)
    if json:
        print_json({"url": relay.url, "link": relay.link(), "role": role}, indent=None)
        sys.stdout.flush()
    else:
        print_now(relay.link())
    note(f"this link signs in one browser as {role}, within {format_duration(LINK_SECONDS)}; Ctrl-C stops")
    if not no_browser and has_desktop():
        open_browser(relay.link(for_argv=True))
    elif "SSH_CONNECTION" in os.environ:
        note(f"to reach it from your machine, add this to your ssh command: -L {relay.port}:127.0.0.1:{relay.port}")
    with suppress(KeyboardInterrupt):
        relay.serve_forever()
