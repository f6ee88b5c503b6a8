"""Join an existing cluster: contact the seeds, retry, and store the response. admission.py is the leader's side.

For example, a new host runs `gpulayer up --join gpu1:7451` with a join token. gpu1 is its *seed*, and the token's *pin*
is a digest of the cluster's CA. `way_in` finds no membership in the data directory, so the host joins, and stores its
certificate. At its next start, `way_in` finds that membership, and the host simply returns.

The request is sent only to a cluster whose CA matches the token's pin. Hosts start in any order, so the join is retried
indefinitely while no node answers. It is also retried while the cluster has no leader. Any other rejection ends it at
once.

With a join secret instead of a token, the CA is unknown until the response proves the secret. Anyone could therefore
send a rejection, so it is logged and the join is retried.

Hosts that share a secret may also share a `bootstrap` list of node names, and then no cluster need exist yet. The first
node of the list creates it, once all the others confirm that they know of none (roll_call.py). node/startup.py calls
`way_in`, `join` and `keep`.
"""

import math
import socket
from collections.abc import Awaitable, Callable, Iterable, Sequence
from datetime import UTC, datetime
from functools import partial
from ipaddress import ip_address
from random import Random
from typing import ClassVar, Literal

import structlog
import trio
from msgspec import Struct
from msgspec.structs import replace

from gpulayer import __version__
from gpulayer.model.errors import GpulayerError, InvalidRequest, PermissionDenied, Refused
from gpulayer.model.ids import NodeId
from gpulayer.model.locations import PEER_PORT
from gpulayer.model.nodes.address import Address, shares_family
from gpulayer.model.nodes.node import Capabilities
from gpulayer.model.redaction import WithSecrets
from gpulayer.model.state.features import SUPPORTED_LEVEL
from gpulayer.node.config import Config, Seed
from gpulayer.node.membership.roll_call import absent_nodes
from gpulayer.runtime.failpoints import failpoint
from gpulayer.runtime.net.frame_stream import LinkEnded
from gpulayer.runtime.net.handshake import ask_to_join
from gpulayer.runtime.net.source_address import source_towards
from gpulayer.runtime.pki import x509
from gpulayer.runtime.pki.keystore import TrustFiles
from gpulayer.runtime.pki.x509 import KeyPair, rejoin_hint
from gpulayer.runtime.storage.data_dir import DataDir, Membership, membership, note_membership, pin_level
from gpulayer.runtime.storage.peer_cache import CachedPeer, PeerCache
from gpulayer.wire.peer.join_secret import JoinSecret, is_same_proof
from gpulayer.wire.peer.join_token import JoinTokenText
from gpulayer.wire.peer.messages import PROTOCOL, JoinAccepted, JoinRejected, JoinRequest

log = structlog.get_logger()

# Per host name.
ADDRESSES_MAX = 8
RESOLVE_SECONDS = 5.0
# A node that is waiting itself accepts the connection, but never responds.
FETCH_SECONDS = 3.0
# Connecting takes up to a second; the leader then probes this node's port (2 s) and commits.
ASK_SECONDS = 20.0
DELAY_MIN = 1.0
DELAY_MAX = 30.0
# DNS lookups are cheap, so a host that boots before its DNS server retries sooner.
DELAY_MAX_UNRESOLVED = 4.0
REPORT_SECONDS = 60.0

_HINT_SLOW = "retrying; that node accepts connections, but is busy, paused or itself waiting to join"

_HINT_LEADERLESS = (
    "retrying until the cluster has a leader; run gpulayer cluster status on that node to see why it has none"
)

_HINT_MET = (
    "retrying until the cluster that responded earlier is back; to create a new cluster instead, restart all bootstrap "
    "nodes"
)

type WayIn = Literal["found", "join", "return"]
"""`found` means to bootstrap a new cluster."""


class Applicant(WithSecrets, frozen=True, kw_only=True):
    """The details of a host that wants to join."""

    secrets: ClassVar = ("keys",)

    node: NodeId
    name: str
    name_is_derived: bool
    advertise: str
    """Empty: use the source address of the route to the seed."""
    peer_port: int
    """Must be listening already, because the leader probes it."""
    bind: str = "::"
    api_names: tuple[str, ...] = ()
    """Further IP addresses and DNS names for its certificate."""
    capabilities: Capabilities
    keys: KeyPair


class Joined(Struct, frozen=True, kw_only=True):
    accepted: JoinAccepted
    advertise: str
    """The address under which the node was admitted."""


type Ask = Callable[[Address, str, JoinRequest], Awaitable[JoinAccepted | JoinRejected]]
"""Sends a join request to an address whose certificate the pinned CA has signed. Raises GpulayerError."""


def way_in(config: Config, data: DataDir) -> WayIn:
    """Return whether this start bootstraps a cluster, joins one, or returns to the data directory's cluster.

    Raise Refused if the token is for another cluster (`other_cluster`) or peers could not reach this node
    (`unreachable`), and InvalidRequest for a token without a seed or a seed without a token.
    """
    member = membership(data.path)
    if member is None:
        return _way_in_of_new_node(config)
    _refuse_loopback_among_others(config, data)
    if not config.seeds:
        return "return"

    # A member that is still given --join returns too, unless it has lost its certificate and can ask for another.
    if config.join_token is not None:
        _refuse_other_cluster(config.join_token, data, member)
        if _needs_certificate(data, member):
            return "join"
        log.info("join.ignored", cluster=member.cluster_id, reason="this node is already a member of that cluster")
    elif config.join_secret is not None:
        if _needs_certificate(data, member):
            return "join"
    elif _is_alone(member):
        log.warning(
            "join.not_asked",
            seeds=[str(seed) for seed in config.seeds],
            reason=f"this host already has its own single-node cluster ({member.cluster_id})",
            hint="to join another cluster, pass its token and --abandon-state, which sets the current state aside",
        )
    return "return"


def _way_in_of_new_node(config: Config) -> WayIn:
    if not config.seeds:
        if config.join_token is not None:
            raise InvalidRequest(
                "a join token was given without a node to join",
                hint="add --join HOST:PORT, or omit the token to bootstrap a new cluster",
            )
        return "found"
    if config.join_token is None and config.join_secret is None:
        raise InvalidRequest(
            f"--join {config.seeds[0]} needs a join token"
            + (f", and the token file {config.join_token_file} does not exist" if config.join_token_file else ""),
            hint=(
                "run gpulayer token create --join on a member of that cluster, and pass the token with "
                "--token-file or $GPULAYER_JOIN_TOKEN"
            ),
        )
    return "join"


def _refuse_other_cluster(token: JoinTokenText, data: DataDir, member: Membership) -> None:
    own_pins = _own_pins(data)
    if token.pin not in own_pins:
        whose = (
            "is for another cluster" if own_pins else "cannot be checked against it, because trust/ca.pem is missing"
        )
        raise Refused(
            f"data directory {data.path} belongs to cluster {member.cluster_id}, and the join token {whose}; "
            "joining would mix the workloads of two clusters",
            hint=(
                "omit --join to stay in that cluster, choose another --data-dir, or discard the state with "
                "--abandon-state"
            ),
            code="other_cluster",
        )


def _is_alone(member: Membership) -> bool:
    """Return whether this node has the only copy of the log."""
    return member.is_voter and not member.copies


def _needs_certificate(data: DataDir, member: Membership) -> bool:
    """A node that is alone issues its own certificate."""
    return not _is_alone(member) and not _is_certified(data, member)


def _refuse_loopback_among_others(config: Config, data: DataDir) -> None:
    """Refuse a loopback address in a multi-host cluster: outgoing links would work, but nothing inbound."""
    if not config.advertise or Address(config.advertise, 1).is_usable_elsewhere:
        return
    peers = PeerCache(data.path / "peers.json").peers
    away = next((peer for peer in peers for address in peer.addresses if address.is_usable_elsewhere), None)
    if away is not None:
        raise Refused(
            f"this node advertises {config.advertise}, which other hosts cannot reach, but its cluster has nodes "
            f"on other hosts, such as {away.name or away.id}",
            hint="start it with the --bind that it joined with, or set bind in /etc/gpulayer/gpulayer.toml",
            code="unreachable",
        )


async def join(
    applicant: Applicant,
    seeds: Iterable[Seed],
    token: JoinTokenText | JoinSecret,
    *,
    rng: Random,
    ask: Ask = ask_to_join,
    bootstrap: Sequence[str] = (),
    met_cluster: trio.Event | None = None,
) -> Joined | None:
    """Retry until a node accepts or rejects the join. Return None if this node is to bootstrap the cluster instead.

    `met_cluster` is set once a seed has led to a cluster. That rules out a bootstrap even if the cluster falls silent.

    Raise PermissionDenied or Refused on rejection, and PermissionDenied (`wrong_authority`) if only other clusters
    answer.
    """
    seeds = tuple(seeds)
    met_cluster = trio.Event() if met_cluster is None else met_cluster
    tries = 0
    reported_at = -math.inf
    while True:
        tried = _Round(applicant, token, ask, met_cluster)
        joined = await tried.run(seeds)
        if joined is not None:
            return joined
        hint = tried.hint
        if bootstrap and met_cluster.is_set() and not tried.has_own_hint:
            hint = _HINT_MET
        if isinstance(token, JoinSecret) and bootstrap and not met_cluster.is_set():
            first, *others = bootstrap
            hint = f"{first} creates the cluster once all bootstrap nodes are running; see its log"
            if applicant.name == first:
                absent = await absent_nodes(others, tried.addresses, token)
                if not absent:
                    log.info("join.bootstrapping", confirmed_by=others)
                    return None
                hint = (
                    f"waiting for {', '.join(absent)} to admit this node, or to confirm that there is no cluster yet; "
                    "check that they run with the same join secret, and that --join leads to them (TCP and UDP)"
                )
        if trio.current_time() - reported_at >= REPORT_SECONDS:
            reported_at = trio.current_time()
            tried_ = "; ".join(why if where in why else f"{where}: {why}" for where, why in tried.failures.items())
            log.warning("join.no_answer", tried=tried_, hint=hint)
        most = DELAY_MAX_UNRESOLVED if tried.is_unresolved or bootstrap else DELAY_MAX
        delay = min(most, DELAY_MIN * 2 ** min(tries, 10)) * rng.uniform(0.5, 1.0)
        await trio.sleep(max(DELAY_MIN, delay))
        tries += 1


def _describe(error: GpulayerError) -> str:
    if error.code == "bad_frame":  # the certificate is the cluster's, but this is not a peer port
        return f"this is not a peer port and may be the API port; nodes join on port {PEER_PORT} (--peer-port)"
    return error.message


class _Round:
    """One concurrent attempt at every address of every seed. The first acceptance or rejection ends it."""

    def __init__(self, applicant: Applicant, token: JoinTokenText | JoinSecret, ask: Ask, met: trio.Event) -> None:
        self.failures: dict[str, str] = {}
        """The reason for each failed address."""
        self.is_unresolved = False
        self.has_responded = False
        """Whether a member responded but cannot admit nodes now."""
        self.addresses: set[Address] = set()
        self._rejection_hint = ""
        self._is_clock_suspect = False
        self._is_slow = False
        self._applicant = applicant
        self._token = token
        self._ask = ask
        self._met_cluster = met
        self._other_clusters: list[GpulayerError] = []
        self._decided: Joined | GpulayerError | None = None

    @property
    def hint(self) -> str:
        """The remedy for a round that no node decided."""
        if self._rejection_hint:
            return f"{self._rejection_hint}; the join is retried automatically"
        if self.has_responded:
            return _HINT_LEADERLESS
        if self._is_clock_suspect:
            return (
                f"this host's clock shows {datetime.now(UTC):%Y-%m-%d %H:%M} UTC; compare it with that node's, and "
                "correct the wrong clock (timedatectl set-ntp true); the join is retried automatically"
            )
        if self._is_slow:
            return _HINT_SLOW
        ports = ", ".join(f"port {port}" for port in sorted({each.port for each in self.addresses})) or "the peer port"
        return f"retrying; check that a node runs there, and that its firewall allows {ports} for TCP and UDP"

    @property
    def has_own_hint(self) -> bool:
        """Whether a node's response explains the failure."""
        return bool(self._rejection_hint) or self.has_responded or self._is_clock_suspect

    async def run(self, seeds: tuple[Seed, ...]) -> Joined | None:
        async with trio.open_nursery() as nursery:
            for seed in seeds:
                nursery.start_soon(self._try_seed, seed, nursery)
        if isinstance(self._decided, GpulayerError):
            raise self._decided
        if self._decided is None and self._other_clusters and len(self._other_clusters) == len(self.failures):
            raise self._other_clusters[0]  # every seed responded, and all belong to other clusters
        return self._decided

    async def _try_seed(self, seed: Seed, nursery: trio.Nursery) -> None:
        try:
            addresses = await resolved(seed)
        except OSError as error:
            self.is_unresolved = True
            self.failures[str(seed)] = error.strerror or str(error)
            return
        for address in addresses:
            if address not in self.addresses:
                self.addresses.add(address)
                nursery.start_soon(self._try_address, address, nursery.cancel_scope)

    async def _try_address(self, address: Address, round_scope: trio.CancelScope) -> None:
        advertise = self._applicant.advertise or shown_to(address)
        bind = self._applicant.bind
        if advertise and not shares_family(bind, advertise):
            self.failures[str(address)] = (
                f"the route there uses {advertise}, but this node listens only on {bind}; use --bind :: for IPv4 "
                "and IPv6"
            )
            return
        if not advertise:
            self.failures[str(address)] = (
                "the route there has no source address that other hosts can reach; set one with --advertise "
                "(127.0.0.1 for a second node on one host), or --join another node"
            )
            return
        if address == Address(advertise, self._applicant.peer_port):
            self.failures[str(address)] = "that is this node's own address; --join needs a member of the cluster"
            return
        try:
            with trio.fail_after(ASK_SECONDS):
                answer = await self._send(address, self._request(advertise))
        except trio.TooSlowError:
            self.failures[str(address)] = f"no response within {ASK_SECONDS:g} s"
            self._is_slow = True
            return
        except GpulayerError as error:
            self.failures[str(address)] = _describe(error)
            # A link is opened only after the CA was fetched, so the port is open in both cases.
            self._is_slow |= isinstance(error, x509.Unresponsive) or (
                isinstance(error, LinkEnded) and error.why == "timeout"
            )
            self._is_clock_suspect |= error.code == "certificate_expired"  # also if it is not valid yet
            if error.code == "wrong_authority" and isinstance(self._token, JoinTokenText):
                self._other_clusters.append(error)
            if error.code != "protocol":
                return
            answer = JoinRejected(code=error.code, message=error.message, hint=error.hint)
        match answer:
            case JoinRejected(code="no_leader"):
                self.has_responded = True
                self.failures[str(address)] = answer.message
                return
            case JoinRejected() if isinstance(self._token, JoinSecret):
                self.failures[str(address)], self._rejection_hint = answer.message, answer.hint
                return
            case JoinRejected():
                self._decided = _error_of(answer)
            case JoinAccepted():
                self._decided = Joined(accepted=answer, advertise=advertise)
        round_scope.cancel()

    async def _send(self, address: Address, request: JoinRequest) -> JoinAccepted | JoinRejected:
        """Send the request with the token or the proof of the secret. Raise GpulayerError."""
        if isinstance(self._token, JoinTokenText):
            return await self._ask(address, self._token.pin, replace(request, token=self._token.text))
        fetch = partial(x509.fetch_authority, address.host, address.port, None, seconds=FETCH_SECONDS)
        pin = x509.pin(await trio.to_thread.run_sync(fetch, abandon_on_cancel=True))
        self._met_cluster.set()
        request = replace(request, secret_proof=self._token.join_proof("request", pin, request))
        answer = await self._ask(address, pin, request)
        expected = self._token.join_proof("response", pin, request)
        if isinstance(answer, JoinAccepted) and not is_same_proof(answer.secret_proof, expected):
            raise PermissionDenied("it accepted the join, but does not have the join secret", code="wrong_authority")
        return answer

    def _request(self, advertise: str) -> JoinRequest:
        applicant = self._applicant
        return JoinRequest(
            protocol=PROTOCOL,
            gpulayer_version=__version__,
            node=applicant.node,
            name=applicant.name,
            name_is_derived=applicant.name_is_derived,
            advertise=advertise,
            peer_address=Address(advertise, applicant.peer_port),
            api_names=tuple(dict.fromkeys((advertise, *applicant.api_names))),
            capabilities=applicant.capabilities,
            public_key_pem=applicant.keys.public_pem,
            token="",
            supported_level=SUPPORTED_LEVEL,
        )


def keep(data: DataDir, joined: Joined, keys: KeyPair) -> None:
    """Durably store the certificate, the keys, the peers, and last the membership itself.

    Raise Refused if the directory belongs to another cluster, and StorageFailed, PermissionDenied or OSError.
    """
    accepted = joined.accepted
    before = membership(data.path)
    if before is not None and before.cluster_id != accepted.cluster_id:
        raise Refused(
            f"data directory {data.path} belongs to cluster {before.cluster_id}, not to {accepted.cluster_id}",
            hint="choose another --data-dir, or discard the state with --abandon-state",
            code="other_cluster",
        )
    failpoint("join.before_keep")
    pin_level(data.path, accepted.feature_level)
    files = TrustFiles(data.path)
    files.write(
        certificate_pem=accepted.certificate_pem,
        private_key_pem=keys.private_pem,
        ca_certificate_pem=accepted.ca_certificate_pem,
        key_ring=accepted.key_ring,
    )
    cache = PeerCache(data.path / "peers.json")
    cache.update(CachedPeer(id=node, name="", addresses=(address,)) for node, address in accepted.peers)
    cache.write()
    failpoint("join.before_membership")
    # A member that joins again may already have the log.
    member = before or Membership(cluster_id=accepted.cluster_id, is_voter=False)
    note_membership(data, replace(member, name=accepted.name, voter=accepted.voter))
    files.has_joined()
    for warning in accepted.warnings:
        log.warning("join.warned", text=warning)
    log.info("join.joined", cluster=accepted.cluster_id, name=accepted.name, advertise=joined.advertise)


def _own_pins(data: DataDir) -> list[str]:
    """Return the pins of this node's CAs, or none if they are unreadable. A unit file may still have an old token."""
    try:
        return TrustFiles(data.path).pins()
    except GpulayerError:
        return []


def _is_certified(data: DataDir, member: Membership) -> bool:
    try:
        TrustFiles(data.path).read(data.node_id)
    except GpulayerError as error:
        log.warning("join.again", reason=error.message, hint=rejoin_hint(member.name or data.node_id))
        return False
    return True


async def resolved(seed: Seed) -> list[Address]:
    """Resolve a seed. Raise OSError if it has no addresses or the lookup fails."""
    try:
        return [Address(str(ip_address(seed.host)), seed.port)]
    except ValueError:
        pass
    with trio.move_on_after(RESOLVE_SECONDS):
        # Runs in a trio thread, which is abandoned if it hangs.
        found = await trio.socket.getaddrinfo(seed.host, seed.port, type=socket.SOCK_STREAM)
        hosts = dict.fromkeys(str(entry[4][0]) for entry in found)
        addresses = [Address(str(ip_address(host)), seed.port) for host in hosts if "%" not in host]
        if not addresses:
            raise OSError(None, "the name has no usable address")
        return addresses[:ADDRESSES_MAX]
    raise OSError(None, f"the name was not resolved within {RESOLVE_SECONDS:g} s")


def shown_to(address: Address) -> str:
    """Return the source address of the route to `address`, or an empty string if other hosts could not use it."""
    source = source_towards(address)
    return source if source is not None and Address(source, 1).is_usable_elsewhere else ""


def _error_of(rejected: JoinRejected) -> GpulayerError:
    is_token = rejected.code in ("bad_token", "token_expired", "token_used_up")
    kind = PermissionDenied if is_token else Refused
    return kind(rejected.message, hint=rejected.hint, code=rejected.code)
