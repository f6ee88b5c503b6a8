"""Renew this node's certificate before it expires, and when the node's names change.

The leader issues certificates; a sole voter issues its own as it starts. Only that renewal changes the key pair.

After an absence or a clock error, peers refuse the certificate, and there may be no leader until they accept one. A
node with the log has the CA's key, and so renews its own. Any other node sends a signed JoinRequest to a peer,
which needs no valid certificate.
"""

import random
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from ipaddress import ip_address
from ssl import SSLContext
from urllib.parse import urlsplit

import structlog
import trio
from msgspec.structs import replace

from gpulayer import __version__
from gpulayer.core.membership.joining import renewal_names
from gpulayer.core.orders.messages import OrderStamp
from gpulayer.model.errors import GpulayerError, Refused, Unreachable
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.node import Capabilities
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.state.cluster import ClusterState
from gpulayer.node.config import Config
from gpulayer.node.node_context import NodeContext
from gpulayer.runtime.net.handshake import ask_to_join
from gpulayer.runtime.pki import x509
from gpulayer.runtime.pki.keystore import Trust, TrustFiles
from gpulayer.runtime.storage.peer_cache import PeerCache
from gpulayer.runtime.ticks import next_tick
from gpulayer.wire.peer.messages import (
    PROTOCOL,
    CertificateGiven,
    CertificateWanted,
    JoinAccepted,
    JoinRequest,
    Renewal,
    TrustGiven,
    TrustHeld,
)

log = structlog.get_logger()

# The clock may be set at any time.
POLL_SECONDS = 5.0
# Doubles with each retry, because a name that belongs to another node is never granted.
ASKED_AGAIN_SECONDS = 1.0
ASKED_AGAIN_SECONDS_MAX = 6 * 3600.0
PEERS_ASKED_MAX = 3


class Certificates:
    def __init__(self, *, node: NodeId, config: Config, files: TrustFiles, context: NodeContext) -> None:
        self.files = files
        self._node = node
        self._config = config
        self._context = context
        self._tls: SSLContext | None = None
        self._changing = trio.Lock()
        self._held: Trust | None = None
        self.problem: Reason | None = None
        """Why this node has no valid certificate."""

    @property
    def names(self) -> tuple[str, ...]:
        """The names that the certificate should contain."""
        names = [self._config.advertise, self._config.name]
        if not ip_address(self._config.bind).is_unspecified:
            names.append(self._config.bind)
        if self._config.gateway.domain and self._config.gateway.certificate is None:
            names.append(f"*.{self._config.gateway.domain}")
        # A proxy verifies all of its upstream nodes against one name.
        # An address or a short name may be another node's, which the leader would never certify.
        public_host = urlsplit(self._config.gateway.public_url).hostname or ""
        if any(label.isalpha() for label in public_host.split(".")[1:]):
            names.append(public_host)
        return x509.checked_names(tuple(dict.fromkeys(names)))

    @property
    def ca_pem(self) -> str:
        """The cluster's CA certificate, or an empty string if there is none yet."""
        if not self.files.exist:
            return ""
        try:
            return self.files.ca_path.read_text("ascii")
        except OSError:
            return ""

    def api_tls(self) -> SSLContext:
        """Return the API's current TLS context. Raise StorageFailed."""
        if self._tls is None:
            self._tls = self.files.server_context(ask_for_client_certificate=False)
        return self._tls

    async def run(self) -> None:
        """Check periodically whether the certificate needs renewal."""
        pause = ASKED_AGAIN_SECONDS
        ask_at = 0.0
        while True:
            held = await self.make_valid()
            is_due = held is not None and not self.problem and x509.needs_renewal(held.certificate_pem, self.names)
            if not is_due:
                pause = ASKED_AGAIN_SECONDS
            elif trio.current_time() >= ask_at and (leader := self._context.leader) is not None:
                self._ask(leader)
                ask_at = trio.current_time() + pause
                pause = min(2 * pause, ASKED_AGAIN_SECONDS_MAX)
            await next_tick(ASKED_AGAIN_SECONDS if is_due else POLL_SECONDS)

    def _ask(self, leader: NodeId) -> None:
        try:
            wanted = CertificateWanted(public_key_pem=self.files.public_key_pem(), names=self.names)
        except GpulayerError as error:
            log.warning("certificate.not_looked_at", reason=error.message)
            return
        self._context.send(leader, wanted)

    async def make_valid(self) -> Trust | None:
        """Replace a certificate that is outside its dates, or set `problem`.

        Return the credentials, or None if they have just been replaced or cannot be read.
        """
        try:
            read = partial(self.files.read, self._node)
            held = self._held = self._held or await trio.to_thread.run_sync(read)
            if not x509.is_valid(held.certificate_pem):
                await self._install(await self._reissued(held))
            self.problem = None
        except GpulayerError as error:
            text = f"this node has no certificate that is valid on {datetime.now(UTC):%Y-%m-%d}: {error.message}"
            if self.problem is None:
                log.warning("certificate.not_valid", reason=text)
            hint = f"if that date is wrong, set this host's clock; otherwise {error.hint}"
            self.problem = Reason(code=error.code, text=text, hint=hint)
        return self._held

    async def _reissued(self, held: Trust) -> str:
        if x509.days_left(held.issuer_pem) <= 0:
            raise Refused("its cluster's CA has expired by then", hint="create a new cluster")
        if not x509.is_valid(held.issuer_pem):
            raise Refused("that is before its cluster's CA was made", hint="wait until the CA's date")
        state = self._context.raft.last_known
        public_pem = x509.public_key_of(held.private_key_pem)
        if state.authority is not None and self._node in state.nodes:
            names = renewal_names(state, self._node, self.names)
            # With the old stamp, peers still recognize a node that was removed meanwhile.
            as_of = x509.member_as_of(held.certificate_pem)
            return x509.issue(state.authority, self._node, state.cluster_id, public_pem, names, member_as_of=as_of)
        error: GpulayerError = Unreachable("no other node responds", hint="start the other hosts")
        if (mesh := self._context.mesh) is None:
            raise error
        request = self._request(held, public_pem, mesh.gossip.own.addresses[0])
        known = await trio.to_thread.run_sync(PeerCache, self.files.directory.parent / "peers.json")
        addresses = [address for peer in known.peers for address in peer.addresses]
        for address in random.sample(addresses, min(len(addresses), PEERS_ASKED_MAX)):
            with suppress(GpulayerError):
                answer = await ask_to_join(address, x509.pin(held.issuer_pem), request)
                if isinstance(answer, JoinAccepted):
                    return answer.certificate_pem
                error = Refused(answer.message, hint=answer.hint)
        raise error

    def _request(self, held: Trust, public_pem: str, own_address: Address) -> JoinRequest:
        request = JoinRequest(
            protocol=PROTOCOL,
            gpulayer_version=__version__,
            node=self._node,
            name=self._config.name,
            name_is_derived=False,
            advertise=self._config.advertise,
            peer_address=own_address,
            api_names=self.names,
            capabilities=Capabilities(accelerators=(), cpus_milli=0, memory_mib=0),
            public_key_pem=public_pem,
            token="",
        )
        signature = x509.sign(held.private_key_pem, request.signed_part)
        return replace(request, renewal=Renewal(certificate_pem=held.certificate_pem, signature=signature))

    def certify_self(self, state: ClusterState) -> None:
        """Issue the sole voter's own certificate if it is missing or outdated. Raise StorageFailed."""
        authority = state.authority
        assert authority is not None
        if self.files.exist:
            held = self.files.read(self._node)
            is_ours = held.issuer_pem in state.trusted_pems
            if is_ours and not x509.needs_renewal(held.certificate_pem, self.names):
                if held.key_ring.version < state.key_ring.version:
                    self.files.write_key_ring(state.key_ring)
                return
        keys = x509.new_key_pair()
        self.files.write(
            certificate_pem=x509.issue(
                authority, self._node, state.cluster_id, keys.public_pem, self.names, member_as_of=OrderStamp.of(state)
            ),
            private_key_pem=keys.private_pem,
            ca_certificate_pem="".join(state.trusted_pems),
            key_ring=state.key_ring,
        )

    async def take(self, given: CertificateGiven) -> None:
        """Install a certificate that the leader has issued."""
        try:
            await self._install(given.certificate_pem)
        except GpulayerError as error:
            log.warning("certificate.not_taken", reason=error.message)

    async def _install(self, certificate_pem: str) -> None:
        async with self._changing:
            await trio.to_thread.run_sync(self.files.replace_certificate, certificate_pem)
            await self._use()
        log.info("certificate.renewed", names=x509.names_of(certificate_pem))

    async def trust(self, leader: NodeId, given: TrustGiven) -> None:
        """Follow a step of the CA's rotation. The leader repeats it until the response shows that it is complete."""
        if self._changing.locked():
            return
        try:
            async with self._changing:
                held = await trio.to_thread.run_sync(partial(self.files.read, self._node))
                if held.ca_certificate_pem != "".join(given.trusted_pems):
                    await trio.to_thread.run_sync(self.files.replace_authorities, given.trusted_pems)
                await self._use()
            if held.issuer_pem != given.trusted_pems[0]:
                self._ask(leader)
            self._context.send(leader, TrustHeld(trusted_pems=given.trusted_pems, issuer_pem=held.issuer_pem))
        except GpulayerError as error:
            log.warning("ca.not_taken", reason=error.message)

    async def _use(self) -> None:
        """Use the stored certificate from the next handshake on."""
        contexts = await trio.to_thread.run_sync(self.files.contexts)
        if self._context.mesh is not None:
            self._context.mesh.contexts = contexts
        self._tls = None
        self._held = None
