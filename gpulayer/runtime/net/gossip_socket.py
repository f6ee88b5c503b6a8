"""Send and receive gossip datagrams over UDP, sealing and opening them with the packet filter.

There is one socket per address family, and the IPv6 socket is IPv6-only, so that each address has one form. ICMP
port-unreachable errors are read from the sockets' error queues (IP_RECVERR in ip(7)).
"""

import errno
import os
import socket
import struct
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import cast

import structlog
import trio
from msgspec import Struct

from gpulayer.core.gossip.messages import DatagramRefused, GossipEvent, Message, SendFailed
from gpulayer.model.errors import GpulayerError, InvalidRequest, Refused
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.member import Run
from gpulayer.runtime.checks.listening_port import owner_of
from gpulayer.runtime.drive import uptime
from gpulayer.runtime.net.tcp_listener import port_in_use_hint
from gpulayer.wire.codec import EncodeError
from gpulayer.wire.peer.packet_filter import PacketFilter

log = structlog.get_logger()

# Must hold several seconds of traffic, or peers that replied during a pause of this process would be suspected.
RECEIVE_BUFFER_BYTES = 4 * 1024 * 1024
# Per socket, before yielding to other tasks; a turn takes a few milliseconds at most.
DATAGRAMS_PER_TURN = 512
ERRORS_PER_TURN = 64
BIND_TRIES = 16
WARN_INTERVAL_SECONDS = 60.0

# From linux/in.h, linux/in6.h and asm-generic/socket.h; Python's socket module lacks them.
_IP_RECVERR, _IPV6_RECVERR = 11, 25
_SO_RCVBUFFORCE = 33
_ORIGIN_ICMP = 2
_ORIGIN_ICMP6 = 3
_EXTENDED_ERROR = struct.Struct("=IBBBBII")  # struct sock_extended_err, linux/errqueue.h

type Deliver = Callable[[GossipEvent], None]


# --- binding ---


class DatagramSockets(Struct, frozen=True, kw_only=True):
    """Bound UDP sockets, which queue datagrams until they are read."""

    by_family: dict[int, socket.socket]
    port: int
    receive_buffer_bytes: int
    """The size of the smallest receive buffer."""


@contextmanager
def bind_datagrams(hosts: Sequence[str], port: int) -> Iterator[DatagramSockets]:
    """Bind one UDP socket per IP address, at most one per family, all on `port` (0 for any free port).

    `::` is skipped on a host without IPv6. Raises Refused if the port is in use, otherwise InvalidRequest or
    GpulayerError.
    """
    sockets = _bind_free(hosts) if port == 0 else _bind_all(hosts, port)
    with ExitStack() as stack:
        for each in sockets.values():
            stack.enter_context(each)
        if not sockets:
            raise GpulayerError(
                f"cannot listen for UDP on {', '.join(hosts) or 'no address'}: this host does not support the "
                "address family",
                hint="set --bind to an address of this host",
            )
        had = min(map(_enlarge_buffer, sockets.values()))
        if had < RECEIVE_BUFFER_BYTES:
            log.warning(
                "gossip.receive_buffer_small",
                bytes=had,
                wanted=RECEIVE_BUFFER_BYTES,
                hint=f"run sysctl net.core.rmem_max={RECEIVE_BUFFER_BYTES}, or grant CAP_NET_ADMIN",
            )
        bound = next(iter(sockets.values())).getsockname()[1]
        yield DatagramSockets(by_family=sockets, port=bound, receive_buffer_bytes=had)


def _bind_free(hosts: Sequence[str]) -> dict[int, socket.socket]:
    # A port that is free in one family may be taken in the other.
    for _ in range(BIND_TRIES - 1):
        with suppress(Refused):
            return _bind_all(hosts, 0)
    return _bind_all(hosts, 0)


def _bind_all(hosts: Sequence[str], port: int) -> dict[int, socket.socket]:
    by_family: dict[int, socket.socket] = {}
    with ExitStack() as opened:
        for host in hosts:
            bound = _bind(host, port)
            if bound is None:
                continue
            opened.enter_context(bound)
            if bound.family in by_family:
                raise InvalidRequest(
                    f"cannot listen on two addresses of the same family: {', '.join(hosts)}",
                    hint="use at most one IPv4 and one IPv6 address, or 0.0.0.0 and ::",
                )
            by_family[bound.family] = bound
            port = bound.getsockname()[1]
        opened.pop_all()
    return by_family


def _bind(host: str, port: int) -> socket.socket | None:
    """Bind one socket. Return None for the IPv6 wildcard on a host without IPv6."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        bound = socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC)
    except OSError as error:
        if host == "::" and error.errno == errno.EAFNOSUPPORT:
            return None
        raise GpulayerError(
            f"cannot open a socket for {host}: {error.strerror}", hint="choose another address with --bind"
        ) from error
    try:
        if family == socket.AF_INET6:
            bound.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            bound.setsockopt(socket.IPPROTO_IPV6, _IPV6_RECVERR, 1)
        else:
            bound.setsockopt(socket.IPPROTO_IP, _IP_RECVERR, 1)
        # With SO_REUSEADDR, two daemons could share the UDP port and each receive part of the traffic.
        bound.bind((host, port))
    except OSError as error:
        bound.close()
        if host == "::" and error.errno == errno.EADDRNOTAVAIL:
            return None  # IPv6 is disabled
        if error.errno != errno.EADDRINUSE:
            raise GpulayerError(
                f"cannot listen for UDP on {host} port {port}: {os.strerror(error.errno or 0)}",
                hint="choose another port with --peer-port"
                if error.errno == errno.EACCES
                else "set --bind to an address of this host",
                code="port_taken",
            ) from error
        raise Refused(
            f"UDP port {port} on {host} is in use{_describe_owner(family, port)}",
            hint=port_in_use_hint("--peer-port"),
            code="port_taken",
        ) from error
    return bound


def _describe_owner(family: socket.AddressFamily, port: int) -> str:
    """Describe the owner of a UDP port, as far as this user can see it."""
    try:
        lines = Path("/proc/net/udp6" if family == socket.AF_INET6 else "/proc/net/udp").read_text().splitlines()[1:]
        found = [words for words in map(str.split, lines) if int(words[1].rsplit(":", 1)[1], 16) == port]
        if not found:
            return ""
        pids = owner_of(int(found[0][9]))
        if not pids:
            return f" by a process of uid {found[0][7]}"
        return f" by pid {pids[0]} ({Path(f'/proc/{pids[0]}/comm').read_text().strip()})"
    except OSError, ValueError, IndexError:
        return ""


def _enlarge_buffer(bound: socket.socket) -> int:
    """Enlarge the socket's receive buffer, and return its resulting size."""
    try:
        bound.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, RECEIVE_BUFFER_BYTES)
    except PermissionError:
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER_BYTES)
    # The kernel reports twice the usable size (socket(7)).
    return bound.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) // 2


# --- sending and receiving ---


class GossipSocket:
    """The gossip transport. It shares its packet filter with the peer links."""

    def __init__(
        self,
        sockets: DatagramSockets,
        gate: PacketFilter,
        *,
        on_unknown_key: Callable[[int], None] = lambda key_id: None,
        on_duplicate: Callable[[Run, Address], None] = lambda run, at: None,
        uptime: Callable[[], float] = uptime,
    ) -> None:
        """Wrap bound sockets.

        `on_unknown_key` is called for a packet sealed with a key that is not in the ring. `on_duplicate` is called with
        the run and address of a daemon that duplicates a node id.
        """
        self._sockets = list(sockets.by_family.values())
        self._by_family = sockets.by_family
        self._gate = gate
        self._on_unknown_key = on_unknown_key
        self._on_duplicate = on_duplicate
        self._uptime = uptime
        self._deliver: Deliver | None = None
        self._counters: dict[str, int] = {}
        self._warned_at: dict[str, float] = {}
        self._expected: dict[bytes, trio.Event] = {}
        self.port = sockets.port

    async def run(self, deliver: Deliver, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Receive until cancelled. `deliver` must not block, and its exceptions propagate."""
        self._deliver = deliver
        async with trio.open_nursery() as nursery:
            for each in self._sockets:
                nursery.start_soon(self._receive_loop, each)
            task_status.started()

    async def _receive_loop(self, bound: socket.socket) -> None:
        while True:
            # Also wakes on a socket error. Always a checkpoint, so other tasks run between turns.
            await trio.lowlevel.wait_readable(bound)
            self.drain()

    def drain(self) -> int:
        """Read up to one turn of queued datagrams without blocking, and return their number.

        Call this before checking the core's timers, so that a peer whose reply has arrived is not suspected.
        """
        return sum(map(self._drain_one, self._sockets))

    def _drain_one(self, bound: socket.socket) -> int:
        if self._deliver is None:
            return 0
        now = self._uptime()  # counts suspension, so that packets queued before it are treated as replays
        for count in range(DATAGRAMS_PER_TURN):
            try:
                # Read one extra byte to detect an oversized datagram.
                data, source = bound.recvfrom(self._gate.packet_bytes_max + 1)
            except BlockingIOError:
                if not count:  # a queued error keeps the socket readable
                    self._read_errors(bound)
                return count
            except OSError as error:
                # The error belongs to an earlier send, and is also in the error queue.
                self._count(f"errno_{error.errno}")
                self._read_errors(bound)
            else:
                self._take(data, source, now)
        return DATAGRAMS_PER_TURN

    def send(self, to: NodeId, address: Address, messages: Sequence[Message]) -> None:
        """Send one datagram that only `to` can decrypt. Delivers SendFailed if this host cannot send it."""
        try:
            packets = self._gate.seal_in_parts(messages, to)
        except EncodeError as error:
            # A local bug, but one bad record must not crash every daemon that forwards it.
            self._count("unsendable")
            self._warn("gossip.unsendable", error)
            return
        if not all(self._transmit(address, each) for each in packets) and self._deliver is not None:
            self._deliver(SendFailed(address=address))

    @contextmanager
    def expecting(self, content: bytes) -> Iterator[trio.Event]:
        """Provide an event that is set when this unencrypted datagram arrives. `gpulayer doctor` tests UDP with it."""
        try:
            yield self._expected.setdefault(content, trio.Event())
        finally:
            del self._expected[content]

    def counters(self) -> dict[str, int]:
        """Return the counters of the packet filter and the sockets."""
        return {**self._gate.counters(), **self._counters}

    def _take(self, data: bytes, source: tuple[object, ...], now: float) -> None:
        assert self._deliver is not None
        if self._expected and data in self._expected:
            self._expected[data].set()
            return
        try:
            at = _address(source)
            opened = self._gate.open(data, at, now)
            for reply in opened.replies:
                self._transmit(at, reply)
            if opened.unknown_key is not None:
                self._on_unknown_key(opened.unknown_key)
            if opened.duplicate is not None:
                self._on_duplicate(opened.duplicate, at)
        except Exception as error:  # noqa: BLE001
            # One bad packet must not stop the receive loop.
            self._count("failed")
            self._warn("gossip.packet_failed", error, traceback=True)
            return
        for each in opened.received:
            self._deliver(each)

    def _transmit(self, address: Address, packet: bytes) -> bool:
        bound = self._by_family.get(socket.AF_INET6 if ":" in address.host else socket.AF_INET)
        if bound is None:
            self._count("no_such_family")
            return False
        for is_last in (False, True):
            try:
                # The host is an IP literal, so sendto() does no DNS lookup.
                bound.sendto(packet, (address.host, address.port))
                return True
            except OSError as error:
                self._count(f"errno_{error.errno}")
                # The error may belong to an earlier datagram, in which case this one was not sent.
                self._read_errors(bound)
                if is_last:
                    self._warn("gossip.send_failed", error, to=str(address))
        return False

    def _read_errors(self, bound: socket.socket) -> None:
        for _ in range(ERRORS_PER_TURN):
            try:
                packet, ancillary, _, target = bound.recvmsg(self._gate.packet_bytes_max, 512, socket.MSG_ERRQUEUE)
            except OSError:
                return  # the queue is empty
            # Anyone can forge ICMP, but only a host that saw our datagram can quote it.
            if not self._gate.is_own(packet):
                self._count("errors_not_ours")
            elif self._deliver is not None and any(map(_is_refusal, ancillary)):
                self._count("refused")
                self._deliver(DatagramRefused(address=_address(target)))

    def _count(self, what: str) -> None:
        self._counters[what] = self._counters.get(what, 0) + 1

    def _warn(self, event: str, error: Exception, *, traceback: bool = False, **about: str) -> None:
        now = trio.current_time()
        if now < self._warned_at.get(event, float("-inf")) + WARN_INTERVAL_SECONDS:
            return
        self._warned_at[event] = now
        log.warning(event, reason=str(error), exc_info=error if traceback else None, **about)


def _address(source: tuple[object, ...]) -> Address:
    # Drop a link-local address's %scope, which is meaningless to other hosts.
    return Address(str(source[0]).partition("%")[0], cast(int, source[1]))


def _is_refusal(ancillary: tuple[int, int, bytes]) -> bool:
    """Return whether this is an ICMP port-unreachable error, rather than a host-unreachable or local one."""
    level, kind, data = ancillary
    if (level, kind) not in ((socket.IPPROTO_IP, _IP_RECVERR), (socket.IPPROTO_IPV6, _IPV6_RECVERR)):
        return False
    if len(data) < _EXTENDED_ERROR.size:
        return False
    number, origin, *_ = _EXTENDED_ERROR.unpack_from(data)
    return bool(number == errno.ECONNREFUSED and origin in (_ORIGIN_ICMP, _ORIGIN_ICMP6))
