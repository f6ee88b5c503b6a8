"""Choose the address to advertise when the node binds a wildcard and none is configured.

In order of preference:

1. The previous run's address, if the host still has it: peers and replicas already use it.
2. The source address of the route to other nodes.
3. The default route's source address. This is only a guess, so the next start does not prefer it.
4. The previous address even if it is gone, so that replicas stay supervised (P10). network_warnings.py reports that.

A lost address is replaced only by one on the same interface: peers may not reach the Wi-Fi that remains when a cable
is pulled. A start may choose another interface if the old one no longer exists, or if the node has no peers.
"""

import socket
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path

import structlog
import trio

from gpulayer.files.atomic import atomic_write
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.nodes.address import Address, shares_family
from gpulayer.node.config import Config
from gpulayer.node.membership.join import RESOLVE_SECONDS, resolved, shown_to
from gpulayer.runtime.net.interfaces import interface_with
from gpulayer.runtime.net.source_address import default_source, is_local_address
from gpulayer.runtime.storage.peer_cache import PeerCache
from gpulayer.runtime.ticks import next_tick

log = structlog.get_logger()

_FILE = "address"
_INTERFACE_FILE = "interface"
_GUESS = " guessed"
# The most peers to look up routes for.
ROUTE_LOOKUPS_MAX = 64
POLL_SECONDS = 5.0
# A link that was only down for a moment gets its address back.
POLLS_LOST = 3


async def own_address(config: Config, data_dir: Path) -> str:
    """Return the address to advertise. Raise InvalidRequest if none can be found."""
    last, is_guess = _noted(data_dir)
    if not last or not Address(last, 1).is_usable_elsewhere or not shares_family(config.bind, last):
        last = ""
    if last and not is_guess and is_local_address(last):
        _note_interface(last, data_dir)
        return last
    if last and not is_local_address(last) and _known(data_dir) and _exists(_noted_interface(data_dir)):
        return await _take_successor(config, data_dir, last) or last
    # Seeds come first: if every node's address has changed, only they are current.
    found = _on_the_way_to(await _seeds(config), config.bind) or _on_the_way_to(_known(data_dir), config.bind)
    by_default = default_source(config.bind)
    found = found or by_default or last
    if not found:
        raise InvalidRequest(
            f"advertise: cannot choose an address, because bind is {config.bind} and this host has no default route",
            hint="set the address with --advertise",
        )
    if found != last:
        # The route to a peer on a former network is also just the default route.
        note_own_address(found, data_dir, is_guess=found == by_default)
    _note_interface(found, data_dir)
    return found


async def wait_for_new_address(config: Config, data_dir: Path, *, is_lost: Callable[[], bool]) -> str:
    """Return the address that the host has got in place of the advertised one."""
    polls = 0
    while True:
        await next_tick(POLL_SECONDS)
        polls = polls + 1 if is_lost() else 0
        if polls < POLLS_LOST or is_local_address(config.advertise):
            continue
        if found := await _take_successor(config, data_dir, config.advertise):
            log.warning("address.changed", reason=f"restarting the daemon, to advertise {found}")
            return found


async def _take_successor(config: Config, data_dir: Path, lost: str) -> str:
    """Store and return the new address of the lost one's interface, or return an empty string."""
    interface = _noted_interface(data_dir)
    to_seeds = _on_the_way_to(await _seeds(config), config.bind)
    by_default = default_source(config.bind)
    for found in (to_seeds, _on_the_way_to(_known(data_dir), config.bind), by_default):
        if not found or found == lost:
            continue
        if not interface or interface_with(found) == interface:
            note_own_address(found, data_dir, is_guess=found == by_default)
            return found
    return ""


def _exists(interface: str) -> bool:
    with suppress(OSError, ValueError):
        return socket.if_nametoindex(interface) > 0
    return False


def _noted_interface(data_dir: Path) -> str:
    with suppress(OSError, ValueError):
        return (data_dir / _INTERFACE_FILE).read_text().strip()
    return ""


def _note_interface(address: str, data_dir: Path) -> None:
    interface = interface_with(address)
    if interface and interface != _noted_interface(data_dir):
        _write(data_dir / _INTERFACE_FILE, interface)


def warn_if_withdrawn(address: str, data_dir: Path) -> None:
    """Warn of a start that takes the node off the network, as when --bind was forgotten."""
    last, _ = _noted(data_dir)
    was_reachable = bool(last) and Address(last, 1).is_usable_elsewhere
    if was_reachable and not Address(address, 1).is_usable_elsewhere:
        reason = f"other machines can no longer reach this node, which had the address {last}"
        log.warning("address.loopback_only", reason=reason, hint="repeat --bind, or set bind in the configuration")


def note_own_address(address: str, data_dir: Path, *, is_guess: bool = False) -> None:
    """Store the address for the next start."""
    _note_interface(address, data_dir)
    if _noted(data_dir) == (address, is_guess):
        return
    suffix = _GUESS if is_guess else ""
    _write(data_dir / _FILE, f"{address}{suffix}")


def _write(path: Path, line: str) -> None:
    try:
        atomic_write(path, f"{line}\n".encode())
    except OSError as error:  # a full disk must not stop supervision (P10)
        log.warning("address.not_written", path=str(path), reason=error.strerror)


def _noted(data_dir: Path) -> tuple[str, bool]:
    """Return the stored address (empty if there is no valid one) and whether it was a guess."""
    try:
        text = (data_dir / _FILE).read_bytes()[:64].decode("ascii").strip()
        return str(ip_address(text.removesuffix(_GUESS))), text.endswith(_GUESS)
    except OSError, ValueError:
        return "", False


async def _seeds(config: Config) -> list[Address]:
    found: list[Address] = []
    with trio.move_on_after(RESOLVE_SECONDS):
        for seed in config.seeds:
            try:
                found += await resolved(seed)
            except OSError as error:
                log.debug("seed.not_found", seed=str(seed), reason=str(error))
    return found


def _known(data_dir: Path) -> list[Address]:
    return [address for peer in PeerCache(data_dir / "peers.json").peers for address in peer.addresses]


def _on_the_way_to(others: list[Address], bind: str) -> str:
    """Return the source address that most of these peers would see, or an empty string."""
    shown = Counter(host for host in map(shown_to, others[:ROUTE_LOOKUPS_MAX]) if host and shares_family(bind, host))
    return shown.most_common(1)[0][0] if shown else ""
