"""The messages of a gateway worker: with its daemon, and with the gateway that chooses replicas.

Each frame is a 4-byte length and MessagePack, which is cheap enough for a message per request. A daemon reads the
`WorkerStatus` of an older version's worker before it replaces that worker, so that struct may only gain fields with
defaults. A gateway that cannot decode a peer's message closes the link and chooses by itself.
"""

from collections.abc import Iterator
from typing import Any, ClassVar, TypeAlias

import msgspec
from msgspec import Struct

from gpulayer.core.gateway.balancer import RoutingHints
from gpulayer.model.access.keys import UseReport, UseUpdate
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.replicas.replica import Endpoint
from gpulayer.model.redaction import WithSecrets
from gpulayer.model.serving.gateway import GatewayKey, Route, ServiceLoad
from gpulayer.model.serving.model_route import ModelRoute
from gpulayer.model.serving.request_record import RequestRecord
from gpulayer.model.serving.traffic import ModelTraffic, Traffic

ROUTES_BYTES_MAX = 32 * 2**20
STATUS_BYTES_MAX = 32 * 2**20
FRAME_BYTES_MAX = 2**20
HEARTBEAT_SECONDS = 2.0
# The index of a worker that has no port for clients, and serves only other gateways.
TUNNELS_INDEX = 2**16


class WorkerSettings(Struct, frozen=True, kw_only=True):
    """A worker's settings, which are fixed for its life. They are its command line, so they hold no secret."""

    version: str
    bind: str
    advertise: str
    port: int
    """As configured; 0 for any free port."""
    domain: str = ""
    public_url: str = ""
    reserved_ports: tuple[tuple[int, int], ...] = ()
    """The inclusive ranges of the daemon's and the replicas' ports, which no TCP relay may take."""
    certificate: tuple[str, str] | None = None
    """The paths of the certificate chain and the key for clients. None: plain HTTP."""
    trust: tuple[str, str, str] | None = None
    """The paths of the node's certificate, its key and the cluster's CA, for links between gateways."""


# --- daemon and worker ---


class UrlKey(WithSecrets, frozen=True, kw_only=True):
    """The key for a route's URL, or why this node has none."""

    secrets: ClassVar = ("value",)

    value: bytes = b""
    problem: str = ""


class OutboundSettings(WithSecrets, frozen=True, kw_only=True):
    """The node's variables for proxies and CAs. A proxy's URL may have a password."""

    secrets: ClassVar = ("env",)

    env: dict[str, str] = msgspec.field(default_factory=dict)


class UsedPort(Struct, frozen=True, kw_only=True):
    """A port on loopback through which one job of this node reaches one service."""

    port: int
    name: str
    is_http: bool
    uids: frozenset[int]
    """The accounts that may connect."""
    service: JobId
    """Empty while the name means no service that the job may call."""
    key: GatewayKey | None = None
    """Its requests are recorded under this key's id and owner."""
    job: JobId = JobId("")


class Routes(Struct, frozen=True, kw_only=True, tag=True):
    """Everything that a worker needs to serve requests. It replaces the previous one.

    While nothing changes, the daemon sends None as a heartbeat.
    """

    routes: tuple[Route, ...] = ()
    keys: tuple[GatewayKey, ...] = ()
    has_leader: bool = True
    model_routes: tuple[ModelRoute, ...] = ()
    inherited_ports: frozenset[int] = frozenset()
    """The TCP ports that another worker of this node relays, and that this one may therefore share."""
    url_keys: dict[JobId, UrlKey] = {}
    """By `UrlTarget.id`."""
    outbound: OutboundSettings = OutboundSettings()
    sign_in_url: str = ""
    members: frozenset[str] = frozenset()
    """The nodes whose gateways may connect."""
    own_runs: dict[str, Endpoint] = {}
    """What they may ask for."""
    job_port: int = 0
    """The port on loopback, without TLS, for this node's jobs with `--uses`. 0 while there are none."""
    catalog_stamp: tuple[int, ...] = ()
    """The log position of the catalog that these come from, as in OrderStamp."""
    used_ports: tuple[UsedPort, ...] = ()
    has_filter: bool = True
    """The node can close a replica's own port to other accounts."""


class UseGiven(Struct, frozen=True, tag=True):
    update: UseUpdate


class UseTaken(Struct, frozen=True, tag=True):
    report: UseReport


class WorkerStatus(Struct, frozen=True, kw_only=True, tag=True):
    """Sent when the daemon connects, every second, after new routes, and when a request is held."""

    pid: int
    index: int
    settings: bytes
    """Its WorkerSettings as JSON."""
    port: int
    updates: int = 0
    """How many Routes it has applied. It accepts no client before the first."""
    is_retiring: bool = False
    chooser_port: int | None = None
    problems: tuple[str, ...] = ()
    loads: tuple[ServiceLoad, ...] = ()
    traffic: dict[JobId, Traffic] = {}
    """The requests that have ended since the previous status."""
    rejected: dict[str, int] = {}
    """The requests since the previous status that reached no service, by error code."""
    models: dict[JobId, dict[str, ModelTraffic]] = {}
    relayed_ports: tuple[int, ...] = ()
    version: int = 0
    """1 if it understands UseGiven."""
    unlisted: tuple[tuple[JobId, int, int], ...] = ()
    """The job, index and attempt of each awaited instance to which it has no request, and will send none."""
    requests: tuple[RequestRecord, ...] = ()
    """The newest requests that have ended since the previous status."""
    job_keys: frozenset[str] | None = None
    """The digests of the jobs' keys that it has. None unless it listens on `Routes.job_port`."""
    catalog_stamp: tuple[int, ...] | None = None
    """That of the Routes that it has applied last. None until it has applied any."""
    admitted: frozenset[tuple[int, int]] = frozenset()
    """Each of `Routes.used_ports` on which it listens, with each uid that it accepts there."""
    strangers: frozenset[tuple[int, int]] = frozenset()
    """The port and the uid of each connection that waits, because that account is not known to be the job's."""
    dropped: tuple[tuple[JobId, str], ...] = ()
    """A warning for each job whose connections it has dropped since the previous status."""


class Notice(Struct, frozen=True, kw_only=True, tag=True):
    """A line for the daemon's log."""

    event: str
    details: dict[str, str] = {}


ToWorker: TypeAlias = Routes | UseGiven | None
FromWorker: TypeAlias = WorkerStatus | Notice | UseTaken


# --- gateway and chooser ---


class _LinkMessage(Struct, frozen=True, array_like=True):
    """A link serves one service. A ticket names one request; all tickets end with the link."""


class Open(_LinkMessage, frozen=True, tag=0):
    job: JobId


class Choose(_LinkMessage, frozen=True, tag=1):
    ticket: int
    hints: RoutingHints
    excluded: frozenset[str]


class Chosen(_LinkMessage, frozen=True, tag=2):
    ticket: int
    key: str | None
    pending: int


class Placed(_LinkMessage, frozen=True, tag=3):
    """The gateway has chosen by itself."""

    ticket: int
    key: str
    pending: int


class Responding(_LinkMessage, frozen=True, tag=4):
    ticket: int


class Released(_LinkMessage, frozen=True, tag=5):
    ticket: int


class Ping(_LinkMessage, frozen=True, tag=6):
    """Sent by the gateway every second, and echoed."""


class Connect(_LinkMessage, frozen=True, tag=7):
    """Instead of Open: make this connection a tunnel. The reply is CONNECTED and the replica's bytes, or a close."""

    run: str
    is_stream: bool = False
    """It carries plain TCP, whose client may close its sending side and still await the response."""
    ends_with_fin: bool = False
    """Either half of the stream may end with a bare FIN, because a failure is a reset."""


CONNECTED = b"+"
CONNECTED_WITH_FIN = b"="

ToChooser: TypeAlias = Connect | Open | Choose | Placed | Responding | Released | Ping
FromChooser: TypeAlias = Chosen | Ping

_encode = msgspec.msgpack.Encoder().encode


def frame(message: Struct | None) -> bytes:
    data = _encode(message)
    return len(data).to_bytes(4, "big") + data


class FrameReader:
    """Splits a byte stream into messages of one type."""

    def __init__(self, kind: Any, bytes_max: int = FRAME_BYTES_MAX) -> None:
        self._decode = msgspec.msgpack.Decoder(kind).decode
        self._bytes_max = bytes_max
        self._buffer = bytearray()

    def feed(self, data: bytes) -> Iterator[Any]:
        """Yield the messages that are now complete. Raises msgspec.DecodeError."""
        buffer = self._buffer
        buffer += data
        while len(buffer) >= 4:
            size = int.from_bytes(buffer[:4], "big")
            if size > self._bytes_max:
                raise msgspec.DecodeError(f"a frame has {size} bytes; the limit is {self._bytes_max}")
            if len(buffer) < 4 + size:
                return
            content = buffer[4 : 4 + size]
            del buffer[: 4 + size]
            yield self._decode(content)
