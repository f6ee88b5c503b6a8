"""Simulate several Raft nodes with a faulty network and faulty disks, from one seed.

A disk keeps what was synced, and perhaps part of what was pending at a crash. Invariants are checked after every step,
against the disks rather than the nodes' claims.
"""

import argparse
import heapq
import time
import traceback
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random

from gpulayer.core.base import Tick
from gpulayer.core.consensus.configuration import Config
from gpulayer.core.consensus.core import Consensus
from gpulayer.core.consensus.log import Base, Entry, Log
from gpulayer.core.consensus.messages import (
    Append,
    Appended,
    Apply,
    ConfigWanted,
    ConsensusEffect,
    ConsensusEvent,
    Declined,
    Install,
    Message,
    Persist,
    Persisted,
    PreVoteAsked,
    Proposed,
    ReadReady,
    ReadWanted,
    Received,
    Restarted,
    RoleChanged,
    Send,
    SendSnapshot,
    SnapshotArrived,
    SnapshotMade,
    SnapshotSent,
    Taken,
    TransferWanted,
    Unreachable,
    VoteAnswered,
)
from gpulayer.core.consensus.settings import Profile
from gpulayer.model.ids import NodeId
from gpulayer.model.units import NEVER, Instant

State = tuple[tuple[int, bytes], ...]
"""The (index, payload) of each applied command."""


@dataclass
class Disk:
    base: Base
    term: int = 0
    voted_for: NodeId | None = None
    entries: list[Entry] = field(default_factory=list)
    """Starts at or before base.index + 1."""
    state: State = ()
    """As of `base`."""

    @property
    def last(self) -> int:
        return self.entries[-1].index if self.entries else self.base.index

    def holds(self, index: int, term: int) -> bool:
        if index <= self.base.index:
            return True  # a snapshot's content was committed, and is checked as such
        first = self.entries[0].index if self.entries else self.base.index + 1
        return index <= self.last and self.entries[index - first].term == term

    def persist(self, write: Persist) -> None:
        assert write.term >= self.term, "a term went back"
        if write.term == self.term and self.voted_for is not None:
            assert write.voted_for == self.voted_for, f"two votes in term {write.term}"
        self.term, self.voted_for = write.term, write.voted_for
        if write.truncate_from is not None:
            assert write.truncate_from > self.base.index
            self.entries = [entry for entry in self.entries if entry.index < write.truncate_from]
        for entry in write.entries:
            assert entry.index == self.last + 1, (entry.index, self.last)
            self.entries.append(entry)

    def install(self, base: Base, state: State) -> None:
        continues = self.last >= base.index and self.holds(base.index, base.term) and self.base.index < base.index
        self.entries = [entry for entry in self.entries if entry.index > base.index] if continues else []
        self.base, self.state = base, state


class Machine:
    def __init__(self, world: World, node: NodeId, disk: Disk) -> None:
        self.world, self.node, self.disk = world, node, disk
        self.core: Consensus | None = None
        self.is_paused = False
        self.sync_seconds = 0.002
        self.is_hung = False
        self.writes: list[Persist | Install] = []
        self.inbox: list[ConsensusEvent] = []
        self.state: State = ()
        self.applied = 0
        self.run = 0
        self.syncs = 0

    def start(self) -> None:
        self.run += 1
        disk = self.disk
        log = Log(disk.base, disk.entries)
        self.state, self.applied = disk.state, disk.base.index
        self.core = Consensus(
            self.node,
            log,
            term=disk.term,
            voted_for=disk.voted_for,
            is_vouched=True,
            profile=self.world.profile,
            random=Random(self.world.random.getrandbits(64)),
            now=self.world.now,
        )
        self.world.wake(self)
        if self.run > 1:
            for other in self.world.machines.values():
                if other is not self:
                    other.give(Restarted(node=self.node))

    def crash(self) -> None:
        """Crash, keeping a random prefix of the pending writes."""
        for write in self.writes[: self.world.random.randint(0, len(self.writes))]:
            self._to_disk(write)
        self.core, self.is_paused, self.is_hung = None, False, False
        self.writes, self.inbox = [], []

    def give(self, event: ConsensusEvent) -> None:
        if self.core is None:
            return
        if self.is_paused:
            self.inbox.append(event)
            return
        core, before = self.core, (self.core.term, self.core.voted_for, self.core.commit)
        effects = core.step(event, self.world.now)
        core.check()
        assert core.term >= before[0]
        assert core.commit >= before[2]
        if core.term == before[0] and before[1] is not None:
            assert core.voted_for == before[1], "a vote was changed"
        if isinstance(event, Received) and isinstance(event.message, PreVoteAsked):
            assert (core.term, core.voted_for) == before[:2], "a question before an election changed something"
        for effect in effects:
            self._perform(effect)
        self.world.checked(self)
        self.world.wake(self)

    def resume(self) -> None:
        self.is_paused = False
        inbox, self.inbox = self.inbox, []
        for event in inbox:
            self.give(event)
        if self.core is not None and self.core.deadline <= self.world.now:
            self.give(Tick())

    def _perform(self, effect: ConsensusEffect) -> None:
        world = self.world
        match effect:
            case Persist() | Install():
                self.writes.append(effect)
                if isinstance(effect, Install):
                    base, self.state = world.snapshots[effect.handle]
                    self.applied = base.index
                if len(self.writes) == 1 and not self.is_hung:
                    self._sync()
            case Send(to=to, message=message):
                world.check_promise(self, to, message)
                world.carry(self.node, to, message)
            case SendSnapshot():
                world.carry_snapshot(self, effect)
            case Apply(entries=entries):
                for entry in entries:
                    assert entry.index == self.applied + 1, "an entry was left out, or applied twice"
                    self.applied = entry.index
                    if entry.kind == "command":
                        self.state += ((entry.index, entry.payload),)
                    world.applied(self, entry)
            case _:
                world.told(self, effect)

    def _sync(self) -> None:
        self.syncs += 1
        run, sync = self.run, self.syncs
        batch = list(self.writes)

        def done() -> None:
            if self.run != run or self.syncs != sync or self.core is None or self.is_hung:
                return
            for write in batch:
                self._to_disk(write)
            del self.writes[: len(batch)]
            if self.writes:
                self._sync()
            self.give(Persisted(seq=batch[-1].seq))

        self.world.after(self.sync_seconds * self.world.random.uniform(0.5, 2.0), done)

    def unhang(self) -> None:
        self.is_hung = False
        if self.writes:
            self._sync()

    def _to_disk(self, write: Persist | Install) -> None:
        if isinstance(write, Persist):
            self.disk.persist(write)
        else:
            base, state = self.world.snapshots[write.handle]
            self.disk.install(base, state)

    def snapshot(self) -> None:
        """Snapshot the applied state, if no write is pending."""
        core = self.core
        if core is None or self.is_paused or self.writes or self.applied <= self.disk.base.index:
            return
        term = core.log.term_at(self.applied)
        assert term is not None
        base = Base(index=self.applied, term=term, config=core.log.config_at(self.applied))
        assert self.disk.holds(base.index, base.term) or self.disk.last < base.index
        if self.disk.last < base.index:
            return
        keep = self.world.profile.trailing
        self.disk.entries = [entry for entry in self.disk.entries if entry.index > base.index - keep]
        self.disk.base, self.disk.state = base, self.state
        self.give(SnapshotMade(index=base.index))


class World:
    """`count` voters, and `spare` nodes that are not members yet."""

    def __init__(self, seed: int, count: int, *, spare: int = 0, profile: Profile | None = None) -> None:
        self.random = Random(seed)
        self.now = Instant(0.0)
        self.profile = profile or Profile(trailing=20)
        self.loss = 0.0
        self.delay = (0.0005, 0.0015)
        self.cut: Callable[[NodeId, NodeId], bool] = lambda source, to: False
        self.nodes = [NodeId(f"n{number}") for number in range(1, count + spare + 1)]
        config = Config(voters=frozenset(self.nodes[:count]))
        self.machines = {
            node: Machine(self, node, Disk(Base(config=config if place < count else Config(voters=frozenset()))))
            for place, node in enumerate(self.nodes)
        }
        self.snapshots: list[tuple[Base, State]] = []
        self.agreed: dict[int, Entry] = {}
        """The entries that any node has applied, by index."""
        self.agreed_in: dict[int, int] = {}
        """The term in which each was first applied."""
        self.leaders: dict[int, NodeId] = {}
        self.elections = 0
        self.story: list[str] = []
        self.acked: dict[bytes, int] = {}
        """The index of each payload that was acknowledged to a client."""
        self.declined: list[Declined] = []
        self.reads: dict[int, int] = {}
        """For each read, the highest index acknowledged before it."""
        self.read_at: dict[int, int] = {}
        self._taken: dict[tuple[NodeId, int, int], bytes] = {}
        self._proposals: dict[int, bytes] = {}
        self._ids = 0
        self._queue: list[tuple[float, int, Callable[[], None]]] = []
        self._serial = 0
        self._chain: dict[tuple[int, int], Entry] = {}
        for machine in self.machines.values():
            machine.start()

    # --- time -----------------------------------------------------------------------------------------------------

    def after(self, seconds: float, act: Callable[[], None]) -> None:
        self._at(self.now + seconds, act)

    def _at(self, instant: float, act: Callable[[], None]) -> None:
        self._serial += 1
        heapq.heappush(self._queue, (instant, self._serial, act))

    def wake(self, machine: Machine) -> None:
        core, run = machine.core, machine.run
        if core is None or core.deadline == NEVER:
            return
        due = core.deadline

        def tick() -> None:
            if machine.core is core and machine.run == run and not machine.is_paused and core.deadline <= self.now:
                machine.give(Tick())

        self._at(due, tick)

    def run(self, seconds: float, until: Callable[[], bool] = lambda: False) -> bool:
        """Run for `seconds`, or until `until` holds, and return whether it does."""
        end = self.now + seconds
        while self._queue and self._queue[0][0] <= end:
            if until():
                return True
            at, _, act = heapq.heappop(self._queue)
            self.now = Instant(max(self.now, at))
            act()
        self.now = Instant(end)
        return until()

    # --- network --------------------------------------------------------------------------------------------------

    def carry(self, source: NodeId, to: NodeId, message: Message) -> None:
        if to not in self.machines or self.cut(source, to) or self.random.random() < self.loss:
            return
        for _ in range(2 if self.random.random() < self.loss / 4 else 1):
            self.after(
                self.random.uniform(*self.delay),
                lambda: self.machines[to].give(Received(source=source, message=message)),
            )

    def carry_snapshot(self, machine: Machine, effect: SendSnapshot) -> None:
        disk = machine.disk
        assert disk.base.index >= effect.index
        handle = len(self.snapshots)
        self.snapshots.append((disk.base, disk.state))
        arrived = SnapshotArrived(
            source=machine.node, term=effect.term, session=effect.session, base=disk.base, handle=handle
        )
        ok = not self.cut(machine.node, effect.to) and self.machines[effect.to].core is not None
        ok = ok and self.random.random() >= self.loss

        def over() -> None:
            if ok:
                self.machines[effect.to].give(arrived)
            sent = SnapshotSent(to=effect.to, session=effect.session, index=effect.index, ok=ok)
            self.after(self.random.uniform(*self.delay), lambda: machine.give(sent))

        self.after(self.random.uniform(0.01, 0.2), over)

    def isolate(self, *groups: set[NodeId]) -> None:
        """Partition the network into groups. A node in no group is isolated."""
        self.cut = lambda source, to: not any(source in group and to in group for group in groups)

    def heal(self) -> None:
        self.cut = lambda source, to: False

    # --- clients --------------------------------------------------------------------------------------------------

    @property
    def leader(self) -> Machine | None:
        """Return the leader with the highest term."""
        leading = [each for each in self.machines.values() if each.core is not None and each.core.role == "leader"]
        return max(leading, key=lambda each: each.core.term if each.core else 0, default=None)

    def next_id(self) -> int:
        self._ids += 1
        return self._ids

    def propose(self, machine: Machine | None = None) -> bytes:
        """Propose a new payload to `machine`, or else to the leader."""
        machine = machine or self.leader
        id = self.next_id()
        payload = b"p%d" % id
        if machine is not None and machine.core is not None:
            self._proposals[id] = payload
            machine.give(Proposed(id=id, term=machine.core.term, payload=payload))
        return payload

    def commits(self) -> bool:
        """Return whether a proposal commits, retrying once in case the leader changes."""
        for _ in range(2):
            payload = self.propose()
            if self.run(2.5, lambda payload=payload: payload in self.acked):  # type: ignore[misc]
                return True
        return False

    def read(self, machine: Machine) -> int:
        id = self.next_id()
        self.reads[id] = max(self.acked.values(), default=0)
        machine.give(ReadWanted(id=id))
        return id

    def change(self, voters: set[NodeId], learners: set[NodeId] = frozenset()) -> int:  # type: ignore[assignment]
        id = self.next_id()
        if self.leader is not None:
            self.leader.give(ConfigWanted(id=id, voters=frozenset(voters), learners=frozenset(learners)))
        return id

    def transfer(self, to: NodeId | None = None) -> int:
        id = self.next_id()
        if self.leader is not None:
            self.leader.give(TransferWanted(id=id, to=to))
        return id

    def told(self, machine: Machine, effect: ConsensusEffect) -> None:
        match effect:
            case Taken():
                payload = self._proposals.get(effect.id)
                if payload is not None:
                    self._taken[machine.node, effect.index, effect.term] = payload
            case Declined():
                self.declined.append(effect)
            case ReadReady(id=id, index=index):
                assert index >= self.reads[id], f"a stale read: {index}, and {self.reads[id]} was acknowledged before"
                self.read_at[id] = index
            case RoleChanged():
                self.story.append(f"{self.now:8.3f} {machine.node} {effect.role} {effect.term}: {effect.why}")
                if effect.role == "leader":
                    self._elected(machine, effect.term)

    # --- invariants -----------------------------------------------------------------------------------------------

    def _elected(self, machine: Machine, term: int) -> None:
        core = machine.core
        assert core is not None
        assert self.leaders.setdefault(term, machine.node) == machine.node, f"two leaders in term {term}"
        self.elections += 1
        # A voter may have to lead once more, to commit the entry that ends its vote.
        uncommitted = range(core.commit, core.log.last + 1)
        assert any(machine.node in core.log.config_at(at).electors for at in uncommitted), "who is no voter leads"
        assert (machine.disk.term, machine.disk.voted_for) == (term, machine.node), "its own vote is not on its disk"
        for index, entry in self.agreed.items():
            # A paused node may learn of its election after others have led.
            if index > core.log.base.index and self.agreed_in[index] < term:
                assert core.log.term_at(index) == entry.term, f"the leader of term {term} lacks committed entry {index}"

    def applied(self, machine: Machine, entry: Entry) -> None:
        known = self.agreed.setdefault(entry.index, entry)
        assert known == entry, f"two entries agreed at {entry.index}: {known}, {entry}"
        core = machine.core
        assert core is not None
        self.agreed_in.setdefault(entry.index, core.term)
        if core.role == "leader":
            config = core.config
            holders = {
                node
                for node, other in self.machines.items()
                if other.disk.holds(core.commit, core.log.term_at(core.commit) or 0)
            }
            assert config.has_majority(holders), f"entry {core.commit} is committed, and on the disks of {holders} only"
        payload = self._taken.pop((machine.node, entry.index, entry.term), None)
        if payload is not None:
            assert payload == entry.payload
            self.acked[payload] = entry.index

    def check_promise(self, machine: Machine, to: NodeId, message: Message) -> None:
        """Check that what a message acknowledges would survive a crash."""
        core, disk = machine.core, machine.disk
        assert core is not None
        match message:
            case VoteAnswered(term=term, granted=True):
                assert disk.term >= term
                assert disk.term > term or disk.voted_for == to, "a vote that is not on the disk"
            case Appended(term=term, rejected=None, durable=durable):
                assert disk.term >= term
                if durable > core.log.base.index and core.term == term:
                    assert disk.holds(durable, core.log.term_at(durable) or -1), f"{durable} is not on the disk"
            case Append(entries=entries):
                for entry in entries:
                    known = self._chain.setdefault((entry.index, entry.term), entry)
                    assert known == entry, "one place in the log with two entries of one term"

    def checked(self, machine: Machine) -> None:
        core = machine.core
        assert core is not None
        if core.role == "leader":
            open_changes = [
                index
                for index in range(core.commit + 1, core.log.last + 1)
                if core.log.entry_at(index).kind == "config" and index not in self.agreed
            ]
            assert len(open_changes) <= 1, "two changes of voters at once"

    def check_end(self) -> None:
        """Check that all members agree, and that no acknowledged write is missing."""
        leader = self.leader
        assert leader is not None
        assert leader.core is not None
        held = dict(leader.state)
        for payload, index in self.acked.items():
            assert held.get(index) == payload, f"acknowledged, and gone: {payload!r} at {index}"
        for node in sorted(leader.core.config.members):
            other = self.machines[node]
            assert other.core is not None
            assert other.applied == leader.applied, f"{node} is at {other.applied}, the leader at {leader.applied}"
            assert other.state == leader.state


class Chaos:
    """Random faults, with clients running throughout."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.random = world.random
        kinds = [self.crash, self.pause, self.partition, self.one_way, self.weather, self.slow, self.hang]
        kinds += [self.voters, self.transfer, self.snapshot, self.refuse]
        self.kinds = self.random.sample(kinds, self.random.randint(3, len(kinds)))
        self.is_over = False

    def begin(self) -> None:
        self._client()
        self._next()

    def end(self) -> None:
        world = self.world
        self.is_over = True
        world.heal()
        world.loss, world.delay = 0.0, (0.0005, 0.0015)
        for machine in world.machines.values():
            machine.sync_seconds = 0.002
            if machine.is_hung:
                machine.unhang()
            if machine.is_paused:
                machine.resume()
            if machine.core is None:
                machine.start()

    def _client(self) -> None:
        if self.is_over:
            return
        world = self.world
        machine = self.random.choice(list(world.machines.values())) if self.random.random() < 0.2 else world.leader
        if machine is not None and machine.core is not None:
            world.propose(machine)
            if self.random.random() < 0.3:
                world.read(self.random.choice(list(world.machines.values())))
        world.after(self.random.expovariate(20.0), self._client)

    def _next(self) -> None:
        if self.is_over:
            return
        self.random.choice(self.kinds)()
        self.world.after(self.random.expovariate(1.5), self._next)

    def _someone(self) -> Machine:
        leader = self.world.leader
        if leader is not None and self.random.random() < 0.4:
            return leader
        return self.random.choice(list(self.world.machines.values()))

    def crash(self) -> None:
        victims = list(self.world.machines.values()) if self.random.random() < 0.1 else [self._someone()]
        for machine in victims:
            if machine.core is None:
                continue
            machine.crash()

            def again(machine: Machine = machine) -> None:
                if machine.core is None:
                    machine.start()

            self.world.after(self.random.choice([0.01, 0.3, 1.0, 3.0]), again)

    def pause(self) -> None:
        machine = self._someone()
        if machine.core is not None and not machine.is_paused:
            machine.is_paused = True
            self.world.after(self.random.choice([0.05, 0.4, 1.5, 5.0]), lambda: machine.resume())

    def partition(self) -> None:
        nodes = self.world.nodes[:]
        self.random.shuffle(nodes)
        at = self.random.randint(0, len(nodes) - 1)
        one, other = set(nodes[:at]), set(nodes[at:])
        if self.random.random() < 0.3:
            other.add(nodes[0])  # a bridge
        self.world.isolate(one, other)
        self.world.after(self.random.choice([0.3, 1.0, 3.0]), self.world.heal)

    def one_way(self) -> None:
        deaf = self._someone().node
        if self.random.random() < 0.5:
            self.world.cut = lambda source, to: to == deaf
        else:
            self.world.cut = lambda source, to: source == deaf
        self.world.after(self.random.choice([0.3, 1.0, 3.0]), self.world.heal)

    def weather(self) -> None:
        self.world.loss = self.random.choice([0.0, 0.02, 0.2])
        self.world.delay = self.random.choice([(0.0005, 0.0015), (0.001, 0.05), (0.0, 0.4)])

    def slow(self) -> None:
        self._someone().sync_seconds = self.random.choice([0.0005, 0.002, 0.05, 0.4])

    def hang(self) -> None:
        machine = self._someone()
        if machine.core is not None and not machine.is_hung:
            machine.is_hung = True
            run = machine.run
            self.world.after(
                self.random.choice([0.3, 1.0, 4.0]), lambda: machine.unhang() if machine.run == run else None
            )

    def voters(self) -> None:
        leader = self.world.leader
        if leader is None or leader.core is None:
            return
        config = leader.core.config
        learners = {self._someone().node for _ in range(2)} - config.voters
        if config.learners and self.random.random() < 0.7:
            count = self.random.choice([1, 3, 3, 5])
            pool = sorted(config.voters | config.learners)
            voters = set(self.random.sample(pool, min(count, len(pool))))
            self.world.change(voters, set(config.members - voters) if self.random.random() < 0.5 else set())
        else:
            self.world.change(set(config.voters), learners)

    def transfer(self) -> None:
        self.world.transfer(self.random.choice([None, self._someone().node]))

    def snapshot(self) -> None:
        self._someone().snapshot()

    def refuse(self) -> None:
        machine, other = self._someone(), self._someone()
        machine.give(Unreachable(node=other.node, refused=self.random.random() < 0.5))


def life(seed: int, seconds: float = 30.0, begun: Callable[[World], None] = lambda _: None) -> World:
    """Play a seed: faults, recovery and final checks. `begun` gets the world before the first fault."""
    random = Random(seed)
    world = World(seed, random.choice([1, 3, 3, 5]), spare=random.choice([0, 1, 2]))
    begun(world)
    chaos = Chaos(world)
    chaos.begin()
    world.run(seconds)
    chaos.end()
    assert world.run(
        5.0, lambda: world.leader is not None and bool(world.leader.core and world.leader.core.is_settled)
    ), "no leader within 5 s of calm"
    assert world.commits(), "what is proposed in calm is not committed"
    world.run(3.0)
    world.check_end()
    return world


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.core.consensus.world", description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--seeds", type=int, default=1, help="so many, from --seed on")
    parser.add_argument("--seconds", type=float, default=30.0, help="of chaos in each, simulated")
    parser.add_argument("--story", action="store_true", help="every change of a role")
    options = parser.parse_args()
    began, elections, acked, seconds, failed = time.process_time(), 0, 0, 0.0, 0
    for seed in range(options.seed, options.seed + options.seeds):
        worlds: list[World] = []
        try:
            life(seed, options.seconds, worlds.append)
        except AssertionError as error:
            failed += 1
            print(f"--seed {seed}: {error or 'an assertion of the machine'}")
            if options.seeds == 1:
                traceback.print_exc()
        world = worlds[0]
        if options.story:
            print(*world.story, sep="\n")
        elections, acked = elections + world.elections, acked + len(world.acked)
        seconds += world.now * len(world.nodes)
    print(
        f"{options.seeds} histories, {failed} failed: {elections} elections, {acked} acknowledged proposals, "
        f"{seconds:.0f} node-seconds in {time.process_time() - began:.0f} s"
    )
    raise SystemExit(failed > 0)


if __name__ == "__main__":
    main()
