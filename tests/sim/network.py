"""Simulate the network: reliable streams, and datagrams that may be lost, late, duplicated, reordered or replayed.

Payloads are opaque. The kernel's part is simulated too: refusals where nothing listens, retransmissions and timeouts.
"""

import random
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal, TypeAlias

from gpulayer.model.access.trust import KeyRing
from gpulayer.model.nodes.address import Address
from tests.sim.timeline import Timeline

if TYPE_CHECKING:
    from tests.sim.processes import Host, Process

Kind: TypeAlias = Literal["udp", "tcp"]
BOTH: frozenset[Kind] = frozenset(("udp", "tcp"))

ETHERNET_PAYLOAD = 1472
# Header sizes: IP and UDP; and IP, TCP, TLS and the frame length.
DATAGRAM_HEADERS = 28
FRAME_HEADERS = 40 + 22 + 4
# The approximate size of a mutual TLS 1.3 handshake, in each direction.
HANDSHAKE_BYTES = 1800
# Linux limits port-unreachable errors to one peer: a bucket of six, one more each second (net.ipv4.icmp_ratelimit).
REFUSALS_BURST = 6
REFUSALS_PER_SECOND = 1.0
# A stream is reset after this long without an acknowledgement.
STREAM_TIMEOUT = 10.0
# An idle stream is reset this long after its path was cut, when its keepalive probes have failed.
KEEPALIVE_TIMEOUT = 14.0
# The first retransmission delay, which then doubles.
RETRANSMIT_AFTER = 0.2
# The capacity of a 4 MiB receive buffer, by the kernel's accounting.
RECEIVE_BUFFER_PACKETS = 1800
# Packets kept for replays.
CAPTURE_MAX = 5000


@dataclass(frozen=True, slots=True, kw_only=True)
class Cut:
    """Blocks traffic of `kinds` from `sources` to `targets`."""

    sources: frozenset[int]
    targets: frozenset[int]
    kinds: frozenset[Kind] = BOTH


@dataclass(slots=True)
class Captured:
    """A packet that was accepted once. Replaying one that was not would merely deliver it late."""

    source: Address
    target: Address
    data: bytes


@dataclass(slots=True, kw_only=True)
class Weather:
    """The probabilities of datagram faults."""

    loss: float = 0.0
    duplicate: float = 0.0
    reorder: float = 0.0
    reorder_seconds_max: float = 0.05
    latency_seconds: tuple[float, float] = (0.0005, 0.0015)


class Network:
    def __init__(self, timeline: Timeline, chance: random.Random) -> None:
        self.timeline = timeline
        self.weather = Weather()
        self.cuts: list[Cut] = []
        self.host_loss: dict[int, float] = {}
        """The loss rate of datagrams to or from each host, by index."""
        self.host_delay: dict[int, float] = {}
        """The largest extra delay to or from each host, in seconds."""
        self.captured: deque[Captured] | None = None
        self.packet_bytes_max = 0
        """The largest datagram so far."""
        self.mtu = ETHERNET_PAYLOAD
        """Larger datagrams are silently dropped."""
        self.on_datagram: Callable[[Host, Address, bytes], None] | None = None
        self._hosts: dict[Address, list[Host]] = {}
        self._chance = chance
        self._refusals: dict[tuple[int, int], tuple[float, float]] = {}

    def capture(self, is_wanted: bool) -> None:
        """Start or stop capturing delivered packets for replays."""
        self.captured = deque(maxlen=CAPTURE_MAX) if is_wanted else None

    # --- addresses ----------------------------------------------------------------------------------------------

    def attach(self, host: Host) -> None:
        for address in host.reached_at:
            self._hosts.setdefault(address, []).append(host)

    def detach(self, host: Host) -> None:
        for address in host.reached_at:
            self._hosts[address].remove(host)

    def host_at(self, address: Address) -> Host | None:
        """Return the host at an address, at random if two claim it."""
        there = self._hosts.get(address)
        if not there:
            return None
        return there[0] if len(there) == 1 else self._chance.choice(there)

    def is_cut(self, source: Host, target: Host, kind: Kind) -> bool:
        a, b = source.index, target.index
        return any(kind in cut.kinds and a in cut.sources and b in cut.targets for cut in self.cuts)

    def latency(self, source: Host, target: Host) -> float:
        least, most = self.weather.latency_seconds
        seconds = least + (most - least) * self._chance.random()
        if self.host_delay:
            more = max(self.host_delay.get(source.index, 0.0), self.host_delay.get(target.index, 0.0))
            seconds += more * self._chance.random()
        return seconds

    # --- datagrams ----------------------------------------------------------------------------------------------

    def send(self, source: Host, to: Address, data: bytes) -> None:
        source.count_sent(len(data) + DATAGRAM_HEADERS)
        if len(data) > self.packet_bytes_max:
            self.packet_bytes_max = len(data)
        if self.on_datagram is not None:
            self.on_datagram(source, to, data)
        if len(data) > self.mtu:
            return
        target = self.host_at(to)
        if target is None or not target.is_on or (self.cuts and self.is_cut(source, target, "udp")):
            return
        weather, chance = self.weather, self._chance
        lost = weather.loss
        if self.host_loss:
            through = 1.0 - self.host_loss.get(source.index, 0.0)
            lost = 1.0 - (1.0 - lost) * through * (1.0 - self.host_loss.get(target.index, 0.0))
        if lost and chance.random() < lost:
            return
        copies = 2 if weather.duplicate and chance.random() < weather.duplicate else 1
        for _ in range(copies):
            seconds = self.latency(source, target)
            if weather.reorder and chance.random() < weather.reorder:
                seconds += chance.random() * weather.reorder_seconds_max
            self.timeline.after(seconds, self._arrive, source, target, to, data)

    def inject(self, source: Address, to: Address, data: bytes) -> None:
        """Deliver a packet that no node sent, marked so that the checker can verify its effect."""
        target = self.host_at(to)
        if target is not None and target.process is not None and target.is_on:
            target.process.take_datagram(source, data, injected=True)

    def _arrive(self, source: Host, target: Host, to: Address, data: bytes) -> None:
        process = target.process
        if not target.is_on:
            return
        if process is None or source.index in target.refuses:
            self._refuse(source, target, to)
            return
        process.take_datagram(source.seen_at, data)

    def _refuse(self, source: Host, target: Host, to: Address) -> None:
        """Send a port-unreachable error, within the kernel's rate limit per peer."""
        key = (target.index, source.index)
        tokens, counted_at = self._refusals.get(key, (float(REFUSALS_BURST), self.timeline.now))
        tokens = min(REFUSALS_BURST, tokens + (self.timeline.now - counted_at) * REFUSALS_PER_SECOND)
        if tokens < 1.0:
            self._refusals[key] = (tokens, self.timeline.now)
            return
        self._refusals[key] = (tokens - 1.0, self.timeline.now)
        if not self.is_cut(target, source, "udp"):
            self.timeline.after(self.latency(target, source), _tell_refused, source, to)

    # --- streams ------------------------------------------------------------------------------------------------

    def can_stream(self, a: Host, b: Host) -> bool:
        """Return whether a stream's data and acknowledgements get through now."""
        if a.cannot_send or b.cannot_send:
            return False
        return b.is_on and a.is_on and not (self.cuts and (self.is_cut(a, b, "tcp") or self.is_cut(b, a, "tcp")))

    def retransmissions(self, source: Host, target: Host) -> float:
        """Return the delay that losses add to one segment."""
        lost = self.weather.loss
        if self.host_loss:
            lost = max(lost, self.host_loss.get(source.index, 0.0), self.host_loss.get(target.index, 0.0))
        seconds, wait = 0.0, RETRANSMIT_AFTER
        while lost and self._chance.random() < lost and seconds < STREAM_TIMEOUT:
            seconds, wait = seconds + wait, wait * 2
        return seconds


def _tell_refused(source: Host, to: Address) -> None:
    if source.process is not None and source.is_on:
        source.process.take_refusal(to)


class Link:
    """A reliable, ordered stream between two processes. Each end learns of its closure only if the network allows."""

    def __init__(self, network: Network, opener: Process, acceptor: Process) -> None:
        self.network = network
        self.opener = opener
        self.acceptor = acceptor
        self.is_open = {opener: True, acceptor: True}
        """Whether each end still considers the link open."""
        self.used_at = network.timeline.now
        self._last_arrival = {opener: 0.0, acceptor: 0.0}
        self._waiting: dict[Process, deque[bytes | KeyRing]] = {opener: deque(), acceptor: deque()}
        self._waiting_since: dict[Process, float] = {}

    def other(self, end: Process) -> Process:
        return self.acceptor if end is self.opener else self.opener

    def send_up(self) -> None:
        """Send the opener's hello. The acceptor sees the link when it arrives."""
        self.network.timeline.at(self._arrival(self.opener), self.acceptor.take_link, self)
        self._keep_alive(was_cut=False)

    def _keep_alive(self, was_cut: bool) -> None:
        ends = [end for end, is_open in self.is_open.items() if is_open and not end.has_ended]
        is_cut = not self.network.can_stream(self.opener.host, self.acceptor.host)
        for end in ends if is_cut and was_cut else ():
            self._hear_end(end, "timeout")
        if ends:
            self.network.timeline.after(KEEPALIVE_TIMEOUT / 2, self._keep_alive, is_cut)

    def send(self, end: Process, payload: bytes | KeyRing) -> None:
        size = 256 if isinstance(payload, KeyRing) else len(payload)
        end.host.count_sent(size + FRAME_HEADERS)
        self.used_at = self.network.timeline.now
        if self._waiting[end]:
            self._waiting[end].append(payload)
        elif self.network.can_stream(end.host, self.other(end).host):
            self._deliver(end, payload)
        else:
            self._waiting[end].append(payload)
            self._waiting_since[end] = self.network.timeline.now
            self.network.timeline.after(RETRANSMIT_AFTER, self._retransmit, end, RETRANSMIT_AFTER)

    def close(self, end: Process, why: str) -> None:
        """Close the link at `end`. The other end gets `why` if the network allows."""
        if not self.is_open[end]:
            return
        self.is_open[end] = False
        other = self.other(end)
        if self.network.can_stream(end.host, other.host):
            self.network.timeline.at(self._arrival(end), self._hear_end, other, why)

    def _deliver(self, end: Process, payload: bytes | KeyRing) -> None:
        self.network.timeline.at(self._arrival(end), self._arrive, end, payload)

    def _arrival(self, end: Process) -> float:
        """Return the next arrival time, which preserves the order."""
        a, b = end.host, self.other(end).host
        when = self.network.timeline.now + self.network.latency(a, b) + self.network.retransmissions(a, b)
        self._last_arrival[end] = max(when, self._last_arrival[end])
        return self._last_arrival[end]

    def _arrive(self, end: Process, payload: bytes | KeyRing) -> None:
        other = self.other(end)
        if not other.host.is_on:
            return
        if not self.is_open[other] or other.has_ended:
            # The host resets a stream that it does not know.
            if self.network.can_stream(other.host, end.host):
                self.network.timeline.after(self.network.latency(other.host, end.host), self._hear_end, end, "closed")
            return
        other.take_frame(self, payload)

    def _hear_end(self, end: Process, why: str) -> None:
        if self.is_open[end] and not end.has_ended and end.host.is_on:
            self.is_open[end] = False
            end.take_link_end(self, why)

    def _retransmit(self, end: Process, waited: float) -> None:
        if not self.is_open[end] or end.has_ended:
            return
        if self.network.can_stream(end.host, self.other(end).host):
            waiting = self._waiting[end]
            while waiting:
                self._deliver(end, waiting.popleft())
        elif self.network.timeline.now - self._waiting_since[end] >= STREAM_TIMEOUT:
            self._hear_end(end, "timeout")
        else:
            self.network.timeline.after(waited * 2, self._retransmit, end, waited * 2)
