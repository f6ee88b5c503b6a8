"""Keep a saved login's node addresses current as nodes join and leave."""

import os
from collections.abc import Iterable
from contextlib import suppress

lazy from msgspec.structs import replace

from gpulayer.model.errors import StorageFailed
from gpulayer.model.locations import API_PORT
from gpulayer.model.nodes.address import split_host_port
lazy from gpulayer.cli.connection import Connection
lazy from gpulayer.client.connecting.address import Secure
lazy from gpulayer.client.connecting.discovery import find_address
lazy from gpulayer.client.connecting.logins import read_logins, save
lazy from gpulayer.wire.api.node_types import NodeJson


def endpoints_of(nodes: Iterable[NodeJson]) -> list[tuple[str, int]]:
    """Return the API host and port of each node that has one."""
    return [split_host_port(api, API_PORT, "api") for node in nodes if (api := node.get("api"))]


def refresh(connection: Connection, nodes: Iterable[NodeJson]) -> None:
    """Save these nodes' addresses if the connection uses a login.

    The original endpoint stays first, because it may be a DNS name that no node knows.
    """
    address = find_address(connection.url, connection.data_dir, os.environ)
    if not isinstance(address, Secure) or len(address.trusts) != 1 or not address.trusts[0].cluster:
        return
    known = next((each for each in read_logins(os.environ) if each.trust == address.trusts[0]), None)
    current = endpoints_of(nodes)
    if known is None or not current:
        return
    endpoints = tuple(dict.fromkeys((known.endpoints[0], *current)))
    if endpoints != known.endpoints:
        # The old addresses remain usable.
        with suppress(StorageFailed):
            save(replace(known, endpoints=endpoints), os.environ)
