"""Simulate a whole cluster in one thread: hosts, daemons and the network, on simulated time, from one seed."""

import random
from collections import deque
from collections.abc import Callable, Mapping
from hashlib import sha256
from typing import TYPE_CHECKING

from gpulayer.core.gossip.core import Gossip
from gpulayer.core.gossip.messages import MemberChanged, Received, RecordChanged, SetLeader
from gpulayer.core.gossip.settings import Profile
from gpulayer.core.orders.messages import BEFORE_ALL, OrderStamp
from gpulayer.model.access.trust import GossipKey, KeyRing
from gpulayer.model.ids import NodeId, node_id
from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.member import MemberState, Run
from tests.sim.cpu import SharedCpu
from tests.sim.network import Network
from tests.sim.processes import CoreMaker, Disk, Host, Process
from tests.sim.timeline import Timeline

if TYPE_CHECKING:
    from tests.sim.checkers import Checks

PORT = 7451
STORY_LINES = 5000
# The polling interval of wait_for().
LOOK = 0.02
LARGE, LARGE_LOOK = 150, 1.0


class Cluster:
    """A cluster of `size` hosts. Each use has its own random stream, so that an extra draw changes nothing
    elsewhere."""

    def __init__(
        self,
        seed: int | str,
        size: int,
        *,
        profile: Profile | None = None,
        checks: Checks | None = None,
        make_core: CoreMaker = Gossip,
        has_registry: bool = True,
        has_leader: bool = True,
        clock_rates: Callable[[random.Random], float] | None = None,
    ) -> None:
        self.seed = seed
        self.profile = profile or Profile()
        self.make_core = make_core
        self.timeline = Timeline()
        self.cpu: SharedCpu | None = None
        """None: every step is instant."""
        self.chance = self.stream("cluster")
        self.network = Network(self.timeline, self.stream("network"))
        self.id = f"c-{self.chance.getrandbits(64):016x}"
        self.ring = KeyRing(version=1, keys=(self._new_key(),))
        self.hosts: list[Host] = []
        self._names: dict[NodeId, str] = {}
        """The name of the host on which each node ran first."""
        self.clones: dict[int, Host] = {}
        """The running clones, by the index of the original host."""
        self.cloned: set[NodeId] = set()
        self.registry: set[NodeId] | None = set() if has_registry else None
        self._registry_as_of = BEFORE_ALL
        self._certificates: dict[NodeId, OrderStamp] = {}
        self._removed: set[NodeId] = set()
        self._may_not_rejoin: set[NodeId] = set()
        self.leader: Host | None = None
        self.has_leader = has_leader
        self.story: deque[tuple[float, str]] = deque(maxlen=STORY_LINES)
        self.change_listeners: list[Callable[[Process, MemberChanged], None]] = []
        self.record_listeners: list[Callable[[Process, RecordChanged], None]] = []
        self.checks = checks
        if checks is not None:
            checks.watch(self)
        rates = self.stream("clock rates")
        for _ in range(size):
            host = self.add_host()
            if clock_rates is not None:
                host.clock.rate = clock_rates(rates)

    def stream(self, use: str) -> random.Random:
        return random.Random(f"{self.seed}/{use}")

    # --- history ------------------------------------------------------------------------------------------------

    @property
    def now(self) -> float:
        return self.timeline.now

    def say(self, text: str) -> None:
        self.story.append((self.timeline.now, text))

    def tell_change(self, process: Process, effect: MemberChanged) -> None:
        before, after = effect.before, effect.after
        if before is None or before.state != after.state or before.run != after.run:
            was = "" if before is None else f"{before.state} -> "
            self.say(f"{process}: {self.name_of(after.run)} {was}{after.state} at {after.incarnation}: {effect.text}")
        for listener in self.change_listeners:
            listener(process, effect)

    def tell_record(self, process: Process, effect: RecordChanged) -> None:
        for listener in self.record_listeners:
            listener(process, effect)

    def name_of(self, run: Run) -> str:
        return f"{self._names.get(run.node, run.node)}/{run.epoch}"

    def history(self, host: Host, of: Host) -> str:
        """Return the gossip history of `of`, as `host` recorded it."""
        if host.process is None:
            return f"{host.name} does not run"
        lines = host.process.gossip.history(of.disk.node)
        return "\n".join(f"  {host.clock.due(at):9.3f} {text}" for at, text in lines)

    # --- hosts --------------------------------------------------------------------------------------------------

    def add_host(self, disk: Disk | None = None) -> Host:
        """Add a host. Pass `disk` to clone one."""
        index = len(self.hosts)
        disk = disk or Disk(node=node_id(self.chance.randbytes(8)), ring=self.ring)
        host = Host(self, index, disk, Address(f"10.{index >> 16 & 255}.{index >> 8 & 255}.{index & 255}", PORT))
        self.hosts.append(host)
        self.network.attach(host)
        return host

    def start(self, host: Host, seeds: tuple[Address, ...] | None = None) -> Process:
        """Start a daemon with a new epoch. The default seeds are the first three hosts."""
        assert host.process is None, f"{host.name} runs already"
        host.is_on = True
        host.disk.epoch += 1
        chance = self.stream(f"run {host.index} {host.disk.epoch}")
        run = Run(node=host.disk.node, epoch=host.disk.epoch, run_id=chance.getrandbits(64))
        host.process = Process(host, run, chance)
        self._names.setdefault(run.node, host.name)
        if self.has_leader and self.leader is None:
            self.leader = host
        if run.node not in self._may_not_rejoin:
            self.admit(run.node)
        host.process.member_as_of = self._certificates.get(run.node, BEFORE_ALL)
        self.say(f"{host.process}: starts")
        host.process.start(tuple(each.address for each in self.hosts[:3]) if seeds is None else seeds)
        return host.process

    def start_all(self, within: float = 0.5) -> None:
        starts = self.stream("starts")
        for host in self.hosts:
            if host.process is None:
                wait = 0.0 if host.index == 0 else starts.random() * within
                self.timeline.after(wait, self._start_once, host)
        self.run(within + 0.001)

    def start_acquainted(self) -> None:
        """Start all hosts already knowing each other, which is much faster than simulating their joins."""
        if self.registry is not None:
            self.registry.update(host.disk.node for host in self.hosts)
        started = [self.start(host, seeds=()) for host in self.hosts]
        told = [(process, Received(source=process.run, messages=process.introduction())) for process in started]
        for process in started:
            for other, introduction in told:
                if other is not process:
                    process.meet(other, introduction)

    def _start_once(self, host: Host) -> None:
        if host.process is None:
            self.start(host)

    def kill(self, host: Host) -> None:
        """Kill the daemon. The host stays up and refuses connections."""
        if host.process is not None:
            self.say(f"{host.process}: is killed")
            host.process.end()

    def power_off(self, host: Host) -> None:
        """Power the host off, so that nothing responds."""
        self.say(f"{host.name}: loses power")
        host.is_on = False
        if host.process is not None:
            host.process.remember_peers()
            host.process.has_ended = True
            host.process = None

    def wipe(self, host: Host) -> None:
        """Delete the data directory and remove the node from the registry. The next start is a new node."""
        self.kill(host)
        self.expel(host.disk.node)
        host.disk = Disk(node=node_id(self.chance.randbytes(8)), ring=self.ring)

    def clone(self, host: Host) -> Host:
        """Add a host that starts with the same node id and epoch."""
        disk = host.disk
        self.cloned.add(disk.node)
        self.clones[host.index] = clone = self.add_host(
            Disk(disk.node, epoch=disk.epoch - 1, ring=disk.ring, peers=disk.peers)
        )
        self.start(clone)
        return clone

    def pause(self, host: Host, seconds: float) -> None:
        if host.process is not None:
            self.say(f"{host.process}: is stopped for {seconds:.2f} s")
            host.process.pause(seconds)

    def suspend(self, host: Host, seconds: float) -> None:
        if host.process is not None:
            self.say(f"{host.process}: its host sleeps for {seconds:.2f} s")
            host.process.suspend(seconds)

    def leave(self, host: Host) -> None:
        if host.process is not None:
            self.say(f"{host.process}: leaves")
            host.process.leave()

    def admit(self, node: NodeId) -> None:
        """Add a node to the registry and issue its certificate."""
        if self.registry is not None and node not in self.registry:
            self.registry.add(node)
            self._removed.discard(node)
            self._commit_registry()
            self._certificates[node] = self._registry_as_of

    def expel(self, node: NodeId, *, may_rejoin: bool = True) -> None:
        """Remove a node from the registry. It keeps its certificate, and joins again at its next start if it may."""
        if self.registry is not None and node in self.registry:
            self.registry.remove(node)
            self._removed.add(node)
            if not may_rejoin:
                self._may_not_rejoin.add(node)
            self._commit_registry()

    def _commit_registry(self) -> None:
        self._registry_as_of = OrderStamp(1, 1, self._registry_as_of.index + 1)
        self.send_registry(*self.processes())

    def send_registry(self, *processes: Process) -> None:
        if self.registry is not None:
            names, removed = dict.fromkeys(self.registry, ""), frozenset(self._removed)
            for process in processes:
                process.take_registry(names, self._registry_as_of, removed)

    def set_leader(self, host: Host) -> None:
        self.leader = host
        for process in self.processes():
            process.tell(SetLeader(node=host.disk.node))

    def processes(self) -> list[Process]:
        return [host.process for host in self.hosts if host.process is not None]

    # --- keys ---------------------------------------------------------------------------------------------------

    def _new_key(self) -> GossipKey:
        secret = self.chance.randbytes(32)
        return GossipKey(id=int.from_bytes(sha256(secret).digest()[:4], "big"), secret=secret)

    def set_ring(self, ring: KeyRing, at: Host) -> None:
        """Commit a key ring. `at` gets it first and passes it on."""
        self.ring = ring
        assert at.process is not None
        at.process.take_ring(ring)

    def rotation(self) -> tuple[KeyRing, KeyRing, KeyRing]:
        """Return the rings of a rotation: the new key is installed, then used, then the old key is retired."""
        old, new, version = self.ring.keys[0], self._new_key(), self.ring.version
        return (
            KeyRing(version=version + 1, keys=(old, new), rotation="installing"),
            KeyRing(version=version + 2, keys=(new, old), rotation="using"),
            KeyRing(version=version + 3, keys=(new,)),
        )

    # --- records ------------------------------------------------------------------------------------------------

    def first_record(self, host: Host) -> Mapping[str, bytes]:
        return {"node": f"{host.name}/{host.disk.epoch}".encode().ljust(200, b".")}

    # --- time ---------------------------------------------------------------------------------------------------

    def run(self, seconds: float) -> None:
        self._run_until(self.timeline.now + seconds)

    def _run_until(self, end: float) -> None:
        while self.timeline.now < end:
            if self.checks is None:
                self.timeline.run_until(end)
            else:
                self.timeline.run_until(min(end, self.checks.due_at))
                self.checks.look(self.timeline.now)

    def wait_for(self, is_so: Callable[[], bool], seconds: float, look: float = LOOK) -> float:
        """Run until `is_so()` and return the elapsed time. Raise AssertionError after `seconds`."""
        began = self.timeline.now
        while not is_so():
            assert self.timeline.now - began < seconds, f"not within {seconds:g} s\n{self.tail()}"
            self._run_until(self.timeline.now + look)
        return self.timeline.now - began

    def tail(self, lines: int = 40) -> str:
        return "\n".join(f"  {at:9.3f} {text}" for at, text in list(self.story)[-lines:])

    def settle(self, seconds: float = 30.0) -> float:
        # Each poll compares every pair of hosts.
        look = LOOK if len(self.hosts) <= LARGE else LARGE_LOOK
        return self.wait_for(lambda: self.disagreement() == "", seconds, look)

    # --- views --------------------------------------------------------------------------------------------------

    def state(self, observer: Host, subject: Host) -> MemberState | None:
        """Return the subject's state in the observer's view."""
        assert observer.process is not None
        member = observer.process.gossip.member(subject.disk.node)
        return None if member is None else member.state

    def everyone_holds(self, subject: Host, *states: MemberState | None) -> bool:
        """Return whether every other live daemon sees `subject` in one of these states."""
        return all(
            self.state(host, subject) in states
            for host in self.hosts
            if host.is_live and host.disk.node != subject.disk.node
        )

    def disagreement(self) -> str:
        """Return the first difference between the live daemons' views or records, or an empty string."""
        live = [host for host in self.hosts if host.is_live]
        ids = {host.disk.node for host in live}
        subjects = []
        for host in live:
            assert host.process is not None
            own = host.process.gossip.own
            subjects.append((host, own, host.process.gossip.record(own.id)))
        for observer in live:
            assert observer.process is not None
            gossip = observer.process.gossip
            for subject, own, record in subjects:
                if subject is observer:
                    continue
                member = gossip.member(own.id)
                if member is None:
                    return f"{observer.name} does not know {subject.name}"
                held = (member.run, member.state, member.incarnation, member.flags, member.version)
                true = (own.run, "alive", own.incarnation, own.flags, own.version)
                if held != true:
                    return f"{observer.name} holds {subject.name} as {held}, it is {true}"
                if gossip.record(own.id) != record:
                    return f"{observer.name} holds another record of {subject.name}"
            for node, member in gossip.members().items():
                if node not in ids and member.state in ("alive", "suspect"):
                    return f"{observer.name} holds {self.name_of(member.run)} as {member.state}, it does not run"
        return ""
