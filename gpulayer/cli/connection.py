"""The options that select a daemon and a token, shared by every command that contacts one."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from cyclopts import Group, Parameter

from gpulayer.cli.daemon_choice import DaemonChoice

_GROUP = Group("Connection", sort_key=100)


@Parameter(name="*", group=_GROUP)
@dataclass(frozen=True)
class Connection(DaemonChoice):
    """The defaults are $GPULAYER_URL, then this user's local daemon, then the cluster that this user is logged in
    to."""

    url: Annotated[
        str | None,
        Parameter(help="https://HOST:7450, http://127.0.0.1:7450 or unix:///path/gpulayer.sock ($GPULAYER_URL)."),
    ] = None
    token: Annotated[str | None, Parameter(help="API token, for http and https ($GPULAYER_TOKEN).")] = None
    data_dir: Annotated[
        str | None, Parameter(help="Data directory of the daemon on this host ($GPULAYER_DATA_DIR).")
    ] = None


LOCAL = Connection()
