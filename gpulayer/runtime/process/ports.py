"""Choose and reserve a block of consecutive ports for each run.

No other run holds any port of the block, each can be bound, and the first is not one that the replica used recently.
Every run gets new ports, so that clients of the old run are refused instead of reaching another service, and so that
the new run does not collide with sockets of the old one. Another program can still take a port before the service binds
it; the listener check then names that program, and the next run gets a different port.

If a small range has no such block, the one that the replica used longest ago is reused, even if it is in TIME_WAIT.
"""

import os
import socket
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from functools import cache
from random import Random

from gpulayer.core.replica.messages import Order
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.ids import AttemptId, ReplicaId
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.starts import PORT_TAKEN
from gpulayer.runtime.checks.listening_port import listening
from gpulayer.runtime.process.adoption import wants_port

# Below the kernel's ephemeral range (net.ipv4.ip_local_port_range, from 32768), which outgoing connections use.
PORTS_DEFAULT = range(20000, 30000)
# A client with an older address than this has already seen many refused connections.
REMEMBERED_PER_REPLICA = 16
REPLICAS_REMEMBERED_MAX = 4096


class NoPort(Exception):
    """No suitable port is free. `reason` holds the user-facing explanation."""

    def __init__(self, reason: Reason) -> None:
        super().__init__(reason.text)
        self.reason = reason


class Ports:
    """The node's port allocator. `rng` picks the starting point, so that two daemons on one host rarely collide."""

    def __init__(self, *, address: str, rng: Random, ports: range = PORTS_DEFAULT) -> None:
        if not ports or ports.step != 1 or ports[0] < 1 or ports[-1] > 65535:
            raise InvalidRequest(
                f"service ports: {ports} is not a range within 1-65535", hint="use a range such as 20000-29999"
            )
        self._ports = ports
        self._address = address
        self._cursor = rng.randrange(len(ports))
        self._held: dict[int, AttemptId] = {}
        self._recent: dict[ReplicaId, deque[int]] = {}

    def take(self, attempt: AttemptId, *, in_use: Iterable[int], count: int = 1) -> int:
        """Reserve `count` consecutive ports until `release`, and return the first. Raises NoPort.

        `in_use` has the ports in the kernel's table of listening sockets.
        """
        listening = set(in_use)
        last_use = {port: turn for turn, port in enumerate(self._recent.get(attempt.replica, ()))}
        is_taken = cache(lambda port, reuse: port in listening or not can_bind(self._address, port, reuse=reuse))
        for offset, reuse in self._candidates(count, last_use):
            block = self._ports[offset : offset + count]
            if self._held.keys().isdisjoint(block) and not any(is_taken(port, reuse) for port in block):
                self._cursor = (offset + count) % len(self._ports)
                self.hold(attempt, block[0], count)
                return block[0]
        span = f"{self._ports[0]}-{self._ports[-1]}"
        if count > len(self._ports):
            text = f"--ports {count} needs more ports than the {len(self._ports)} in {span}"
        else:
            others = [port for port in self._ports if port not in self._held]
            taken = sum(is_taken(port, True) for port in others)
            text = (
                f"{'no port is' if count == 1 else f'no {count} consecutive ports are'} free in {span}: "
                f"{len(self._ports) - len(others)} held by replicas on this node, {taken} used by other programs"
            )
        hint = "widen supervision.service_ports in the node's configuration, or stop the programs that hold the ports"
        raise NoPort(PORT_TAKEN.reason(text, hint=hint))

    def _candidates(self, count: int, last_use: Mapping[int, int]) -> Iterator[tuple[int, bool]]:
        """Yield block starts in order of preference, each with whether TIME_WAIT is acceptable."""
        yield from ((offset, False) for offset in self._offsets(count) if self._ports[offset] not in last_use)
        for offset in sorted(self._offsets(count), key=lambda offset: last_use.get(self._ports[offset], -1)):
            yield offset, True

    def _offsets(self, count: int) -> Iterator[int]:
        """Yield the possible starts of a block from the cursor on, aligned ones first to avoid unusable gaps."""
        size = len(self._ports)
        for is_aligned in (True, False):
            for step in range(size):
                offset = (self._cursor + step) % size
                if offset + count <= size and (offset % count == 0) == is_aligned:
                    yield offset

    def hold(self, attempt: AttemptId, port: int, count: int = 1) -> None:
        """Reserve `count` ports from `port` on, for a run that is starting or was found when the daemon started."""
        self._held |= dict.fromkeys(range(port, port + count), attempt)
        self.remember(attempt.replica, port)

    def by_attempt(self) -> dict[AttemptId, list[int]]:
        found: dict[AttemptId, list[int]] = {}
        for port, attempt in sorted(self._held.items()):
            found.setdefault(attempt, []).append(port)
        return found

    def is_held(self, port: int) -> bool:
        return port in self._held

    def remember(self, replica: ReplicaId, port: int) -> None:
        """Record that a run of `replica` used `port`."""
        recent = self._recent.pop(replica, deque(maxlen=REMEMBERED_PER_REPLICA))
        recent.append(port)
        self._recent[replica] = recent  # reinserted, so the least recently used replica comes first
        if len(self._recent) > REPLICAS_REMEMBERED_MAX:
            del self._recent[next(iter(self._recent))]

    def release(self, attempt: AttemptId, port: int | None) -> None:
        """Release the attempt's block that starts at `port`, once no process of the run is left."""
        while port is not None and self._held.get(port) == attempt:
            del self._held[port]
            port += 1


def choose_port(ports: Ports, attempt: AttemptId, order: Order) -> int | None:
    """Reserve the ports of a new run and return the first, or None if the job needs none. Raises NoPort."""
    if not wants_port(order):
        return None
    return ports.take(attempt, in_use={each.port for each in listening()}, count=order.spec.ports)


def can_bind(address: str, port: int, *, reuse: bool = False) -> bool:
    """Return whether the port can be bound on `address` and on the wildcard address.

    `reuse` sets SO_REUSEADDR, as nearly all servers do. Linux then ignores TIME_WAIT, if the old server set it too.
    """
    wildcard = "::" if ":" in address or _HAS_IPV6 else "0.0.0.0"
    return _is_free(address, port, reuse) and _is_free(wildcard, port, reuse)


def _is_free(address: str, port: int, reuse: bool) -> bool:
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with socket.socket(family, socket.SOCK_STREAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, reuse)
        if address == "::":
            probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        try:
            probe.bind((address, port))
        except OSError:
            return False
    return True


def _has_ipv6() -> bool:
    if not socket.has_ipv6 or not os.path.exists("/proc/net/if_inet6"):
        return False
    try:
        with socket.socket(socket.AF_INET6, socket.SOCK_STREAM) as probe:
            probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
            probe.bind(("::", 0))
    except OSError:
        return False
    return True


_HAS_IPV6 = _has_ipv6()
