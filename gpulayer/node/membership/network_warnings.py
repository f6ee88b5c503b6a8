"""Turn network trouble into the warnings that `gpulayer status` shows.

mesh.py reports each event here: a connection that timed out or succeeded, a refused handshake, or a warning from
gossip. `texts` returns the current warnings. Most expire unless they are raised again (node/active_warnings.py). For
example, gossip shows that gpu2 is alive, but connections to it have timed out for 10 s, so the warning suggests a
firewall.

A node's *advertised address* is the one at which its peers connect to it. If a host has lost that address, the guesses
at a firewall are dropped. This module also sets gossip flags on its own node, after a lost address or when a clone has
its id. Those flags keep new replicas away.
"""

import math
from collections.abc import Callable, Hashable

import structlog
import trio

from gpulayer.core.gossip.core import Gossip
from gpulayer.core.gossip.messages import Warned
from gpulayer.core.membership.access_control import AccessControl
from gpulayer.core.membership.removal import RemovalReports
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.member import ADDRESS_LOST, DUPLICATE, IMPAIRED
from gpulayer.model.reasons.nodes import address_lost
from gpulayer.model.units import format_duration
from gpulayer.node.active_warnings import LASTS_SECONDS, WARNINGS_MAX, ActiveWarnings
from gpulayer.node.membership.peer_directory import PeerDirectory
from gpulayer.runtime.net.handshake import Refusal
from gpulayer.runtime.net.source_address import is_local_address
from gpulayer.runtime.net.tcp_probe import any_responds
from gpulayer.runtime.ticks import next_tick

log = structlog.get_logger()

# Handshake failures that an operator must fix. The others are transient, or noise from unknown peers.
REPORTED_REFUSALS = frozenset(
    {"protocol", "foreign_cluster", "identity", "bad_certificate", "certificate_expired", "tls_version"}
)
# Gossip reports these only once, so they never expire.
PERMANENT_CODES = frozenset({"record_too_large", "duplicate_id"})
# These guess at a firewall.
BLOCKED_CODES = frozenset({"datagrams_blocked", "streams_blocked"})
# Long enough for peers to restart, or to boot a little later.
ISOLATION_SECONDS = 20.0
# An overloaded host may miss a connection or two.
UNREACHED_SECONDS = 10.0
# A member that refuses is dialed again within this time.
REDIAL_SECONDS = 60.0
ADDRESS_POLL_SECONDS = 5.0
# Timeout for probing an advertised address that is forwarded to this host.
FORWARDED_SECONDS = 1.0


class NetworkWarnings:
    """The current warnings about this node's connectivity and identity."""

    def __init__(
        self,
        gossip: Gossip,
        peers: PeerDirectory,
        access: AccessControl,
        set_flag: Callable[[int, bool], None],
        on_address_change: Callable[[], None],
    ) -> None:
        self.removal_reports = RemovalReports()
        self._gossip = gossip
        self._peers = peers
        self._access = access
        self._set_flag = set_flag
        self._active = ActiveWarnings()
        self._firewall_guesses = ActiveWarnings()
        """The guesses at a firewall, by kind and member. A lost address causes the same symptoms."""
        self._on_address_change = on_address_change
        self.lost_address = ""
        """The advertised address, while the host does not have it."""
        self._send_failed_at = 0.0
        self.clocks = ActiveWarnings()
        """The names of the members with which a handshake has just failed for the dates of a certificate."""
        self._unreached_since: dict[NodeId, float] = {}

    def texts(self) -> tuple[str, ...]:
        now = trio.current_time()
        lost = self._peers_without_address()
        if self.lost_address:
            self._firewall_guesses = ActiveWarnings()
        if self._gossip.last_seen_at > self._send_failed_at + UNREACHED_SECONDS:
            self._active.end("cannot_send")
        for node in lost:
            self._firewall_guesses.end(("unreached", node))
            self._firewall_guesses.end(("datagrams_blocked", node))
        current = [self.removal, self._address_loss(), self._isolation(), *list(lost.values())[:WARNINGS_MAX]]
        return (*self._active.texts(now), *self._firewall_guesses.texts(now), *filter(None, current))

    def _peers_without_address(self) -> dict[NodeId, str]:
        found = {}
        for node in self._gossip.members():
            member = self._gossip.member(node)
            if member is None or node == self._peers.own or member.state == "left" or not member.addresses:
                continue
            if member.flags & ADDRESS_LOST:
                why = address_lost(self._peers.name_of(node), member.addresses[0].host)
                found[node] = f"{why.text}: {why.hint}"
        return found

    @property
    def removal(self) -> str:
        """The warning that a peer reports this node as removed, or an empty string."""
        if not self.removal_reports.reporters:
            return ""
        host = min(address.host for address in self.removal_reports.reporters)
        return f"this node is no longer a member of its cluster, according to the node at {host}: it was removed"

    def _address_loss(self) -> str:
        if not self.lost_address:
            return ""
        return (
            f"this host no longer has its advertised address {self.lost_address}, so it gets no new replicas, "
            "and its services are unlisted. It takes a new address of the same interface by itself, "
            "and one of another after a restart with --advertise ADDRESS; "
            "if bind or advertise names the old one, change that and restart the daemon"
        )

    def _isolation(self) -> str:
        alone_for = trio.current_time() - max(self._gossip.last_seen_at, self._peers.listening_since)
        if alone_for < ISOLATION_SECONDS or not self._peers.is_isolated or len(self._access.registry or ()) < 2:
            return ""
        return (
            f"this node has not reached any other node for {format_duration(round(alone_for))}: they are down, "
            "the network is partitioned, or every address has changed. If addresses changed, restart it with "
            "--join ADDRESS of another node (no token is needed)"
        )

    async def watch_own_address(self) -> None:
        """Detect that the host lost its advertised address (DHCP). Open links would hide that from the peers."""
        while True:
            own = self._gossip.own.addresses[0]
            is_lost = not is_local_address(own.host) and not await any_responds(
                [(own.host, own.port)], FORWARDED_SECONDS, refusals_count=False
            )
            if is_lost != bool(self.lost_address):
                log.warning("address.lost" if is_lost else "address.back", address=own.host)
                self.lost_address = own.host if is_lost else ""
                self._set_flag(IMPAIRED | ADDRESS_LOST, is_lost)
                self._on_address_change()
                self._peers.changed()
            await next_tick(ADDRESS_POLL_SECONDS)

    def connect_timed_out(self, node: NodeId, address: Address, began: float) -> None:
        """Warn about a peer that is alive but accepts no connections. The links that it opens would hide that."""
        member = self._gossip.member(node)
        if member is None or member.last_seen_at <= began or self._is_due_to_lost_address(node):
            return
        if trio.current_time() - self._unreached_since.setdefault(node, began) >= UNREACHED_SECONDS:
            self._firewall_guesses.set(
                ("unreached", node),
                f"{self._peers.name_of(node)} is alive, but connections to {address} time out: check for a "
                "firewall, and that the address belongs to that host",
                trio.current_time(),
            )

    def _is_due_to_lost_address(self, node: str) -> bool:
        """Return whether a lost address explains why a member cannot be reached."""
        member = self._gossip.member(NodeId(node))
        return bool(self.lost_address) or (member is not None and bool(member.flags & ADDRESS_LOST))

    def connected(self, node: NodeId) -> None:
        if self._unreached_since.pop(node, None) is not None:
            self._firewall_guesses.end(("unreached", node))

    def linked(self, node: NodeId, address: Address) -> None:
        """End the warnings that a successful handshake disproves."""
        self.clocks.end(node)
        for code in ("certificate_expired", "bad_certificate"):
            self._active.end((code, node))
            self._active.end((code, address.host))

    def forget(self, node: NodeId) -> None:
        self._unreached_since.pop(node, None)

    def gossip_warned(self, warned: Warned) -> None:
        if warned.code in BLOCKED_CODES and self._is_due_to_lost_address(warned.subject):
            return
        text = self._peers.with_names(warned.text)
        log.warning(f"gossip.{warned.code}", text=text)
        if warned.code in BLOCKED_CODES:
            self._firewall_guesses.set((warned.code, warned.subject), text, trio.current_time())
        elif warned.code == "cannot_send":
            self._send_failed_at = trio.current_time()
            self._warn(warned.code, text)
        else:
            self._warn((warned.code, text), text, is_permanent=warned.code in PERMANENT_CODES)

    def refused(self, refusal: Refusal) -> None:
        """Handle a handshake that this node or its peer has refused."""
        if refusal.code == "certificate_expired" and refusal.node is not None:
            self.clocks.set(refusal.node, self._peers.name_of(refusal.node), trio.current_time(), lasts=REDIAL_SECONDS)
        if refusal.code == "duplicate_id" and refusal.node is not None:
            self.duplicate(refusal.node, refusal.address)
        elif refusal.code == "not_a_member" and not refusal.by_us:
            is_leader = refusal.node is not None and refusal.node == self._peers.leader
            self.removal_reports.report(refusal.address, is_leader=is_leader)
        elif refusal.code in REPORTED_REFUSALS:
            text = f"{self._peers.with_names(refusal.text)}; {refusal.hint}" if refusal.hint else refusal.text
            self._warn((refusal.code, refusal.node or refusal.address.host), text)

    def duplicate(self, node: NodeId, at: Address) -> None:
        is_own = node == self._peers.own
        advice = "Stop the clone, or start it with --abandon-state"
        if is_own:
            advice = "Stop the clone, then restart this daemon; until then this node gets no new replicas"
        text = (
            f"two daemons claim to be node {self._peers.name_of(node)} ({node}), one of them at {at}: one has a "
            f"cloned data directory. {advice}"
        )
        if self._warn(("duplicate", node), text, is_permanent=is_own):
            log.error("member.duplicate", node=node, at=str(at), text=text)
            if is_own:
                self._set_flag(DUPLICATE, True)

    def _warn(self, about: Hashable, text: str, *, is_permanent: bool = False) -> bool:
        """Raise or refresh a warning, and return whether it is new."""
        return self._active.set(about, text, trio.current_time(), lasts=math.inf if is_permanent else LASTS_SECONDS)
