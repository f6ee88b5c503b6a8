"""Exchange the gossip key ring with peers and store it. core/membership/key_ring.py has the rules."""

from collections.abc import Callable

import structlog
import trio

from gpulayer.core.membership.access_control import AccessControl
from gpulayer.core.membership.key_ring import key_ids, may_send, supersedes, trust_in
from gpulayer.model.access.trust import KeyRing
from gpulayer.model.errors import StorageFailed
from gpulayer.model.ids import NodeId
from gpulayer.node.membership.peer_directory import PeerDirectory
from gpulayer.runtime.net.peer_links import PeerLinks
from gpulayer.runtime.pki.keystore import TrustFiles
from gpulayer.runtime.pki.x509 import is_usable
from gpulayer.runtime.watch import Watch
from gpulayer.wire.peer.messages import KeyRingGiven, KeyRingWanted

log = structlog.get_logger()

WRITE_RETRY_SECONDS = 60.0


class KeySync:
    """This node's gossip key ring. `on_change` puts a new ring to use."""

    def __init__(
        self,
        ring: KeyRing,
        links: PeerLinks,
        peers: PeerDirectory,
        access: AccessControl,
        on_change: Callable[[KeyRing], None],
    ) -> None:
        self._ring = Watch(ring)
        self._stored = ring
        self._links = links
        self._peers = peers
        self._access = access
        self._on_change = on_change

    @property
    def ring(self) -> KeyRing:
        return self._ring.value

    def set_ring(self, ring: KeyRing, *, from_leader: bool = False) -> None:
        """Adopt a ring from a trusted source, if it supersedes the current one."""
        if supersedes(ring, self.ring, from_leader=from_leader):
            self._ring.set(ring)
            self._on_change(ring)
            log.info("keys.changed", version=ring.version, keys=[f"{key:08x}" for key in key_ids(ring)])

    def offered(self, node: NodeId, ring: KeyRing, *, has_leader: bool) -> None:
        peers = self._peers
        is_member = self._access.is_member(node)
        if not is_usable(ring):
            log.warning("keys.not_taken", node=node, version=ring.version, reason="the key ring is invalid")
        elif trust := trust_in(node, own=peers.own, leader=peers.leader, has_leader=has_leader, is_member=is_member):
            self.set_ring(ring, from_leader=trust == "leader")

    def requested(self, node: NodeId, peer_version: int) -> None:
        access = self._access
        if may_send(
            self.ring, peer_version=peer_version, is_member=access.is_member(node), registry_as_of=access.as_of
        ):
            self._links.send(node, (), KeyRingGiven(ring=self.ring))

    def unknown_key(self, key_id: int) -> None:
        """Ask the leader and a few linked peers for a newer ring."""
        log.info("keys.unknown", key=f"{key_id:08x}")
        for node in [self._peers.leader, *self._links.links][:4]:
            if node is not None and node != self._peers.own:
                self._links.send(node, self._peers.addresses(node), KeyRingWanted(have=self.ring.version))

    async def store_changes(self, files: TrustFiles) -> None:
        """Write each new ring in a thread, so that a slow disk does not delay gossip."""
        while True:
            ring = await self._ring.wait_for(lambda ring: ring != self._stored)
            try:
                await trio.to_thread.run_sync(files.write_key_ring, ring)
                self._stored = ring
            except StorageFailed as error:
                log.warning("keys.not_kept", reason=error.message)
                await trio.sleep(WRITE_RETRY_SECONDS)
