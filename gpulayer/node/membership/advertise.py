"""At which address the others reach this node, where it listens on all that its host has and is told none.

That of its last start, while the host has it: there the others look for this node, and there its replicas listen. Else
the one on the way to other nodes, as when it joined: the default route may lead into another network, and what it shows
is a guess, which is not held on to. Where there is no network at all it goes on with what it had, for its replicas are
to be looked after (P10); mesh.py says so meanwhile.
"""

from __future__ import annotations

from collections import Counter
from ipaddress import ip_address
from pathlib import Path

import structlog
import trio

from gpulayer.model.address import Address, shares_family
from gpulayer.model.errors import InvalidRequest
from gpulayer.node.config import Config
from gpulayer.node.membership.join import RESOLVE_SECONDS, resolved, shown_to
from gpulayer.runtime.net.source_address import default_source, is_here
from gpulayer.runtime.storage.data_dir import atomic_write
from gpulayer.runtime.storage.peer_cache import PeerCache

log = structlog.get_logger()

_FILE = "address"
_GUESS = " guessed"
# To other nodes, that are looked up.
WAYS_MAX = 64


async def own_address(config: Config, data_dir: Path) -> str:
    """InvalidRequest: nothing tells."""
    last, is_guess = _noted(data_dir)
    if not last or not Address(last, 1).is_usable_elsewhere or not shares_family(config.bind, last):
        last = ""
    if last and not is_guess and is_here(last):
        return last
    # Where all have new addresses those that a person names are the only ones that are right.
    found = _on_the_way_to(await _seeds(config), config.bind) or _on_the_way_to(_known(data_dir), config.bind)
    by_default = default_source(config.bind)
    found = found or by_default or last
    if not found:
        raise InvalidRequest(
            f"advertise: bind is {config.bind}, and this host has no default route that would tell which of its "
            "addresses the others reach",
            hint="name it with --advertise",
        )
    if found != last:
        # The way to others that are not there any more is the default route, too.
        note_own_address(found, data_dir, is_guess=found == by_default)
    return found


def note_own_address(address: str, data_dir: Path, *, is_guess: bool = False) -> None:
    """For the next start."""
    if _noted(data_dir) == (address, is_guess):
        return
    try:
        atomic_write(data_dir / _FILE, f"{address}{_GUESS * is_guess}\n".encode())
    except OSError as error:  # on a full disk too replicas are looked after (P10)
        log.warning("address.not_written", path=str(data_dir / _FILE), reason=error.strerror)


def _noted(data_dir: Path) -> tuple[str, bool]:
    """Empty: none that can be used. And whether it was a guess."""
    try:
        text = (data_dir / _FILE).read_bytes()[:64].decode("ascii").strip()
        return str(ip_address(text.removesuffix(_GUESS))), text.endswith(_GUESS)
    except (OSError, ValueError):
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
    """The one that most of them see; empty where none sees any."""
    shown = Counter(host for host in map(shown_to, others[:WAYS_MAX]) if host and shares_family(bind, host))
    return shown.most_common(1)[0][0] if shown else ""
