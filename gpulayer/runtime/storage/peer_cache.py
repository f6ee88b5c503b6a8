"""Persist the last known addresses of peers, so that a powered-off cluster can restart in any order.

Dead and suspect members are kept too, because after a full outage no member is alive. The addresses are only hints;
certificates establish identity. An unreadable file counts as empty.
"""

import json
from collections.abc import Collection, Iterable
from ipaddress import ip_address
from pathlib import Path

import structlog
import trio
from msgspec import Struct

from gpulayer.files.atomic import atomic_write
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.address import Address

log = structlog.get_logger()

PEERS_MAX = 64
ADDRESSES_MAX = 4
# Each write is an fsync, and a rack adds members by the dozen. The delay must stay short, though: if ports change at
# each start, a killed daemon can only rejoin through this file.
WRITE_SECONDS = 1.0
# Five times the size of 64 peers with four addresses each.
_FILE_BYTES_MAX = 256 * 1024


class CachedPeer(Struct, frozen=True, kw_only=True):
    id: NodeId
    name: str
    addresses: tuple[Address, ...]
    """In order of preference."""
    epoch: int = 0


class PeerCache:
    """The peer cache of one data directory. `update` changes it, and `run` writes it."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._peers = _read(path)
        self._written = self._peers
        self._changed = trio.Event()

    @property
    def peers(self) -> tuple[CachedPeer, ...]:
        """The cached peers, most recently seen first."""
        return self._peers

    def update(self, seen: Iterable[CachedPeer], *, gone: Collection[NodeId] = ()) -> None:
        """Move `seen` to the front of the cache, and remove the nodes in `gone`."""
        known = {peer.id: peer for peer in seen if peer.addresses}
        for peer in self._peers:
            known.setdefault(peer.id, peer)
        peers = tuple(peer for peer in known.values() if peer.id not in gone)[:PEERS_MAX]
        if set(peers) != set(self._peers):  # a new order alone is not worth a write
            self._peers = peers
            self._changed.set()

    async def run(self, seconds: float = WRITE_SECONDS) -> None:
        """Write changes until cancelled: the first immediately, then at most once per `seconds`."""
        while True:
            await self._changed.wait()
            self._changed = trio.Event()
            await trio.to_thread.run_sync(self.write)
            await trio.sleep(seconds)

    def write(self) -> None:
        """Write pending changes now. Blocks."""
        peers = self._peers
        if peers == self._written:
            return
        try:
            atomic_write(self._path, json.dumps({"peers": [_to_json(peer) for peer in peers]}).encode() + b"\n")
        except OSError as error:
            # A full disk must not stop the daemon; the next change retries.
            log.warning("peers.not_remembered", path=str(self._path), reason=error.strerror)
            return
        self._written = peers


def _read(path: Path) -> tuple[CachedPeer, ...]:
    try:
        with path.open("rb") as file:
            record = json.loads(file.read(_FILE_BYTES_MAX))
        return tuple(_from_json(each) for each in record["peers"][:PEERS_MAX])
    except FileNotFoundError:
        return ()
    except (OSError, ValueError, TypeError, KeyError, AttributeError, RecursionError) as error:
        log.warning("peers.not_read", path=str(path), reason=str(error))
        return ()


def _to_json(peer: CachedPeer) -> dict[str, object]:
    addresses = [[address.host, address.port] for address in peer.addresses[:ADDRESSES_MAX]]
    return {"id": peer.id, "name": peer.name, "addresses": addresses, "epoch": peer.epoch}


def _from_json(record: dict[str, object]) -> CachedPeer:
    """Parse one peer. Raises ValueError or TypeError."""
    id = record["id"]
    name = record["name"]
    epoch = record["epoch"]
    addresses = record["addresses"]
    if not (isinstance(id, str) and isinstance(name, str) and type(epoch) is int and isinstance(addresses, list)):
        raise ValueError("invalid peer record")
    found = tuple(_address(host, port) for host, port in addresses[:ADDRESSES_MAX])
    if not id or not found:
        raise ValueError("peer record without an id or an address")
    return CachedPeer(id=NodeId(id), name=name, addresses=found, epoch=epoch)


def _address(host: object, port: object) -> Address:
    if not isinstance(host, str) or type(port) is not int or not 1 <= port <= 65535:
        raise ValueError(f"invalid address: host {host!r:.80}, port {port!r:.80}")
    return Address(str(ip_address(host)), port)
