"""Define faults as values, each with a start time and a duration.

A seed's faults are planned before the run, so that a failing plan can be shrunk. `excused` returns the hosts that a
fault may cause to be declared dead, while it lasts and shortly after.
"""

import random
from collections.abc import Iterable
from dataclasses import dataclass

from gpulayer.model.access.trust import KeyRing
from gpulayer.model.nodes.member import DUPLICATE
from tests.sim.cluster import Cluster
from tests.sim.network import BOTH, ETHERNET_PAYLOAD, Cut, Kind

# A host whose pauses are all shorter than this is never declared dead.
PAUSE_FORGIVEN = 2.5
# Rumours of a correct death keep circulating for a while after the fault.
AFTERMATH = 25.0
# The minimum time between two steps of a key rotation.
ROTATION_STEP = 5.0
# A starved process runs for a tenth of the time.
STARVED_AWAKE = (0.01, 0.09)
STARVED_ASLEEP = (0.1, 0.9)


@dataclass(frozen=True, slots=True, kw_only=True)
class Fault:
    at: float
    seconds: float = 0.0

    def begin(self, cluster: Cluster) -> None:
        raise NotImplementedError

    def end(self, cluster: Cluster) -> None:
        """Undo the fault. Called once, `seconds` after `begin`."""

    def excused(self, cluster: Cluster) -> Iterable[int]:
        return ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Loss(Fault):
    """Random loss of datagrams everywhere."""

    part: float

    def begin(self, cluster: Cluster) -> None:
        cluster.network.weather.loss = self.part

    def end(self, cluster: Cluster) -> None:
        cluster.network.weather.loss = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Disorder(Fault):
    """Datagrams are duplicated and reordered."""

    part: float

    def begin(self, cluster: Cluster) -> None:
        cluster.network.weather.duplicate = cluster.network.weather.reorder = self.part

    def end(self, cluster: Cluster) -> None:
        cluster.network.weather.duplicate = cluster.network.weather.reorder = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class SmallMtu(Fault):
    """Large datagrams are dropped, as in a misconfigured tunnel. TCP adapts."""

    payload_bytes: int

    def begin(self, cluster: Cluster) -> None:
        cluster.network.mtu = self.payload_bytes

    def end(self, cluster: Cluster) -> None:
        cluster.network.mtu = ETHERNET_PAYLOAD


@dataclass(frozen=True, slots=True, kw_only=True)
class BadCable(Fault):
    """One host's traffic is lossy and delayed."""

    host: int
    part: float
    delay: float

    def begin(self, cluster: Cluster) -> None:
        cluster.network.host_loss[self.host] = self.part
        cluster.network.host_delay[self.host] = self.delay

    def end(self, cluster: Cluster) -> None:
        cluster.network.host_loss.pop(self.host, None)
        cluster.network.host_delay.pop(self.host, None)


@dataclass(frozen=True, slots=True, kw_only=True)
class Partition(Fault):
    """`sources` cannot reach `targets`, nor the reverse unless `is_one_way`."""

    sources: frozenset[int]
    targets: frozenset[int]
    kinds: frozenset[Kind] = BOTH
    is_one_way: bool = False

    def _cuts(self) -> list[Cut]:
        there = Cut(sources=self.sources, targets=self.targets, kinds=self.kinds)
        back = Cut(sources=self.targets, targets=self.sources, kinds=self.kinds)
        return [there] if self.is_one_way else [there, back]

    def begin(self, cluster: Cluster) -> None:
        cluster.network.cuts.extend(self._cuts())

    def end(self, cluster: Cluster) -> None:
        for cut in self._cuts():
            cluster.network.cuts.remove(cut)

    def excused(self, cluster: Cluster) -> Iterable[int]:
        """Excuse all hosts if any loses its paths to most others, because each side is then right about the other."""
        everyone = frozenset(range(len(cluster.hosts)))
        if self.kinds != BOTH:
            return ()
        # a clone is short-lived and cannot relay around a partition
        nodes = len({host.disk.node for host in cluster.hosts})
        for host in everyone:
            unreached = (self.targets if host in self.sources else frozenset()) | (
                self.sources if host in self.targets else frozenset()
            )
            if 2 * len(unreached - {host}) >= nodes - 1:
                return everyone
        return ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Pause(Fault):
    host: int

    def begin(self, cluster: Cluster) -> None:
        cluster.pause(cluster.hosts[self.host], self.seconds)

    def excused(self, cluster: Cluster) -> Iterable[int]:
        return (self.host,) if self.seconds > PAUSE_FORGIVEN else ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Suspend(Fault):
    host: int

    def begin(self, cluster: Cluster) -> None:
        cluster.suspend(cluster.hosts[self.host], self.seconds)

    def excused(self, cluster: Cluster) -> Iterable[int]:
        return (self.host,)


@dataclass(frozen=True, slots=True, kw_only=True)
class Starve(Fault):
    """A host's daemon gets a tenth of the CPU time."""

    host: int

    def begin(self, cluster: Cluster) -> None:
        self._slice(cluster, cluster.now + self.seconds, cluster.stream(f"starve {self.host} {self.at}"))

    def _slice(self, cluster: Cluster, until: float, chance: random.Random) -> None:
        process = cluster.hosts[self.host].process
        if cluster.now >= until:
            return
        asleep = min(chance.uniform(*STARVED_ASLEEP), until - cluster.now)
        if process is not None and not process.is_asleep:
            process.pause(asleep)
        cluster.timeline.after(asleep + chance.uniform(*STARVED_AWAKE), self._slice, cluster, until, chance)


@dataclass(frozen=True, slots=True, kw_only=True)
class Kill(Fault):
    """The daemon is killed, and restarted when the fault ends."""

    host: int

    def begin(self, cluster: Cluster) -> None:
        cluster.kill(cluster.hosts[self.host])

    def end(self, cluster: Cluster) -> None:
        host = cluster.hosts[self.host]
        if host.process is None:
            cluster.start(host)

    def excused(self, cluster: Cluster) -> Iterable[int]:
        return ()


@dataclass(frozen=True, slots=True, kw_only=True)
class PowerOff(Kill):
    def begin(self, cluster: Cluster) -> None:
        cluster.power_off(cluster.hosts[self.host])


@dataclass(frozen=True, slots=True, kw_only=True)
class Wipe(Kill):
    """The host returns with an empty data directory, as a new node."""

    def begin(self, cluster: Cluster) -> None:
        cluster.wipe(cluster.hosts[self.host])


@dataclass(frozen=True, slots=True, kw_only=True)
class Clone(Fault):
    """Another host runs a copy of the data directory, without the clone check."""

    host: int

    def begin(self, cluster: Cluster) -> None:
        cluster.clone(cluster.hosts[self.host])

    def end(self, cluster: Cluster) -> None:
        cluster.power_off(cluster.clones.pop(self.host))
        original = cluster.hosts[self.host]
        if original.process is None:
            return
        own = original.process.gossip.own
        seen = (each.gossip.member(own.id) for each in cluster.processes())
        held = [member for member in seen if member is not None and member.run.epoch == own.run.epoch]
        if any(member.run != own.run or member.flags & ~own.flags & DUPLICATE for member in held):
            # Some node met the clone first, or the original never met it. The next epoch resolves that
            # (docs/contributing/gossip.md).
            cluster.kill(original)
            cluster.start(original)

    def excused(self, cluster: Cluster) -> Iterable[int]:
        return (self.host, len(cluster.hosts))


@dataclass(frozen=True, slots=True, kw_only=True)
class Leave(Kill):
    """The node leaves voluntarily, and later restarts with the same id."""

    def begin(self, cluster: Cluster) -> None:
        cluster.leave(cluster.hosts[self.host])

    def end(self, cluster: Cluster) -> None:
        cluster.kill(cluster.hosts[self.host])
        cluster.start(cluster.hosts[self.host])


@dataclass(frozen=True, slots=True, kw_only=True)
class NoRoute(Fault):
    """A host's sends fail with an error, but it still receives."""

    host: int

    def begin(self, cluster: Cluster) -> None:
        cluster.hosts[self.host].cannot_send = True

    def end(self, cluster: Cluster) -> None:
        cluster.hosts[self.host].cannot_send = False

    def excused(self, cluster: Cluster) -> Iterable[int]:
        return (self.host,)


@dataclass(frozen=True, slots=True, kw_only=True)
class Firewall(Fault):
    """One host rejects all traffic from some others, as if its daemon were down."""

    host: int
    rejects: frozenset[int]

    def begin(self, cluster: Cluster) -> None:
        cluster.hosts[self.host].refuses |= self.rejects

    def end(self, cluster: Cluster) -> None:
        cluster.hosts[self.host].refuses -= self.rejects


@dataclass(frozen=True, slots=True, kw_only=True)
class Replay(Fault):
    """Captured packets are replayed much later to their original receivers, along with corrupted ones."""

    per_second: float

    def begin(self, cluster: Cluster) -> None:
        chance = cluster.stream(f"replay {self.at}")
        self._one(cluster, cluster.now + self.seconds, chance)

    def _one(self, cluster: Cluster, until: float, chance: random.Random) -> None:
        captured = cluster.network.captured
        if cluster.now >= until or captured is None:
            return
        if captured:
            packet = captured[chance.randrange(len(captured))]
            data = packet.data if chance.random() < 0.5 else damaged(packet.data, chance)
            cluster.network.inject(packet.source, packet.target, data)
        cluster.timeline.after(chance.expovariate(self.per_second), self._one, cluster, until, chance)


def damaged(data: bytes, chance: random.Random) -> bytes:
    """Return the data truncated, bit-flipped, extended or replaced."""
    match chance.randrange(4):
        case 0:
            return data[: chance.randrange(len(data))]
        case 1:
            at = chance.randrange(len(data))
            return data[:at] + bytes((data[at] ^ (1 << chance.randrange(8)),)) + data[at + 1 :]
        case 2:
            return data + chance.randbytes(chance.randrange(1, 64))
        case _:
            return chance.randbytes(chance.randrange(0, 1500))


@dataclass(frozen=True, slots=True, kw_only=True)
class Changes(Fault):
    """Hosts set, overwrite and delete small and large keys in their records."""

    per_second: float

    def begin(self, cluster: Cluster) -> None:
        self._one(cluster, cluster.now + self.seconds, cluster.stream(f"changes {self.at}"))

    def _one(self, cluster: Cluster, until: float, chance: random.Random) -> None:
        if cluster.now >= until:
            return
        process = chance.choice(cluster.hosts).process
        size = chance.choice((40, 300, 300, 2000, 8000))
        key, value = f"r/{chance.randrange(8)}", chance.randbytes(size)
        if process is not None:
            process.set_own({key: None if chance.random() < 0.2 else value})
        cluster.timeline.after(chance.expovariate(self.per_second), self._one, cluster, until, chance)


@dataclass(frozen=True, slots=True, kw_only=True)
class RotateKeys(Fault):
    """A key rotation. As on a real leader, each step waits until all live nodes report the previous one."""

    def begin(self, cluster: Cluster) -> None:
        self._next(cluster, list(cluster.rotation()), cluster.now + self.seconds)

    def _next(self, cluster: Cluster, rings: list[KeyRing], until: float) -> None:
        live = [host for host in cluster.hosts if host.is_live]
        if cluster.now >= until or not rings:
            return
        if live and all(host.disk.ring.version == cluster.ring.version for host in live):
            cluster.set_ring(rings.pop(0), live[0])
        cluster.timeline.after(ROTATION_STEP, self._next, cluster, rings, until)
