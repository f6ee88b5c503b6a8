"""Run Raft clusters under random faults, and check that responses are linearizable and no write is lost.

    python -m tests.sim.consensus_run --seed N [--seeds K] [--batches | --images | --owners]

A seed chooses the cluster, its clocks and its faults. After the faults the cluster must recover within seconds.
consensus_invariants.py has the per-step invariants, and raft_cluster.py the simulated Raft shell.
"""

import argparse
import gc
import random
import sys
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from gpulayer.core.cluster.commands import AdmitNode, CreateCluster, StopJob
from gpulayer.core.consensus.configuration import Config
from gpulayer.core.consensus.core import Consensus
from gpulayer.core.consensus.log import Base, Log
from gpulayer.core.consensus.messages import TransferWanted
from gpulayer.core.replicated_state import Decided, ReplicatedState
from gpulayer.model.history import OLDEST_LIVE_LEVEL
from gpulayer.model.ids import JobId
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.units import Instant
from gpulayer.wire.codec import encode
from tests.sim.clients import CALL_SECONDS_MAX, GONE, Clients, command_wanted
from tests.sim.cluster import Cluster
from tests.sim.faults import BadCable, Fault, Firewall, Kill, Loss, NoRoute, Partition, Pause, PowerOff, Starve, Suspend
from tests.sim.images import ImageUsers
from tests.sim.linearizability import JobOfAKey, Linearizable, check
from tests.sim.log_disks import SYNC_SECONDS
from tests.sim.raft_cluster import PROFILE, Together, read_entry
from tests.sim.users import BatchUsers, Owners, People
from tests.sim.workload_run import Working

SECONDS = 60.0
# A dead voter is replaced, and the next change waits 30 s.
CALM_SECONDS = 120.0
# A link is retried within a second, and an election may need two rounds.
LED_SECONDS = 5.0
COMMITTED_SECONDS = 2.0
CATCH_UP_SECONDS = 0.5
WELL_SECONDS = 30.0
# One node runs the tasks of twenty arrays in turn, with retries.
BATCHES_SECONDS = 900.0


# --- disks ----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class SlowDisk(Fault):
    """Each write takes `sync_seconds`."""

    host: int
    sync_seconds: float

    def begin(self, cluster: Cluster) -> None:
        assert isinstance(cluster, Together)
        cluster.disk_of(self.host).sync_seconds = self.sync_seconds

    def end(self, cluster: Cluster) -> None:
        assert isinstance(cluster, Together)
        cluster.disk_of(self.host).sync_seconds = SYNC_SECONDS


@dataclass(frozen=True, slots=True, kw_only=True)
class HungDisk(Fault):
    """Writes hang until the fault ends."""

    host: int

    def begin(self, cluster: Cluster) -> None:
        assert isinstance(cluster, Together)
        cluster.disk_of(self.host).is_hung = True

    def end(self, cluster: Cluster) -> None:
        assert isinstance(cluster, Together)
        cluster.disk_of(self.host).is_hung = False


@dataclass(frozen=True, slots=True, kw_only=True)
class BrokenDisk(Fault):
    """The next write or sync fails. The disk is then repaired, but the daemon is not restarted before `calm`."""

    host: int

    def begin(self, cluster: Cluster) -> None:
        assert isinstance(cluster, Together)
        cluster.disk_of(self.host).fails = True

    def end(self, cluster: Cluster) -> None:
        assert isinstance(cluster, Together)
        cluster.disk_of(self.host).fails = False


@dataclass(frozen=True, slots=True, kw_only=True)
class FullDisk(Fault):
    """The disk is nearly full, so new work is refused. With `is_full`, the next write fails."""

    host: int
    is_full: bool

    def begin(self, cluster: Cluster) -> None:
        assert isinstance(cluster, Together)
        cluster.note_room(self.host, is_low=True)
        if self.is_full:
            cluster.timeline.after(self.seconds / 2, partial(setattr, cluster.disk_of(self.host), "fails", True))

    def end(self, cluster: Cluster) -> None:
        assert isinstance(cluster, Together)
        cluster.note_room(self.host, is_low=False)
        cluster.disk_of(self.host).fails = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Rot(Kill):
    """A bit flips while the daemon is down, so the next run cannot read its log."""

    def begin(self, cluster: Cluster) -> None:
        assert isinstance(cluster, Together)
        if cluster.can_spare(self.host):
            cluster.kill(cluster.hosts[self.host])
            cluster.disk_of(self.host).is_damaged = True


@dataclass(frozen=True, slots=True, kw_only=True)
class BadGpu(Fault):
    """A GPU fails and later recovers."""

    host: int

    def begin(self, cluster: Cluster) -> None:
        assert isinstance(cluster, Working)
        cluster.spoil_gpu(cluster.hosts[self.host], "lost")

    def end(self, cluster: Cluster) -> None:
        assert isinstance(cluster, Working)
        cluster.spoil_gpu(cluster.hosts[self.host], "")


@dataclass(frozen=True, slots=True, kw_only=True)
class HandOver(Fault):
    """A leadership transfer, as when a daemon stops."""

    def begin(self, cluster: Cluster) -> None:
        assert isinstance(cluster, Together)
        led = cluster.leading()
        if led is not None:
            led.put(TransferWanted(id=cluster.next_id()))


# --- one run --------------------------------------------------------------------------------------------------------


def draw(seed: int) -> tuple[int, list[Fault]]:
    """Return the cluster size and the faults for a seed."""
    chance = random.Random(f"{seed}/agreeing")
    size = chance.choice((1, 2, 3, 3, 4, 5, 7))

    def when() -> dict[str, float]:
        return {"at": chance.uniform(5.0, SECONDS), "seconds": chance.choice((0.2, 1.0, 3.0, 8.0))}

    def someone() -> int:
        return chance.randrange(size)

    def parts() -> frozenset[int]:
        return frozenset(chance.sample(range(size), chance.randint(1, max(1, size - 1))))

    kinds: dict[str, Callable[[], Fault]] = {
        "kill": lambda: Kill(host=someone(), **when()),
        "power": lambda: PowerOff(host=someone(), **when()),
        "pause": lambda: Pause(host=someone(), **when()),
        "suspend": lambda: Suspend(host=someone(), **when()),
        "starve": lambda: Starve(host=someone(), **when()),
        "partition": lambda: _partition(parts(), size, is_one_way=chance.random() < 0.3, **when()),
        "loss": lambda: Loss(part=chance.uniform(0.02, 0.3), **when()),
        "cable": lambda: BadCable(host=someone(), part=0.2, delay=0.02, **when()),
        "firewall": lambda: Firewall(host=someone(), rejects=parts(), **when()),
        "no route": lambda: NoRoute(host=someone(), **when()),
        "slow disk": lambda: SlowDisk(host=someone(), sync_seconds=chance.choice((0.05, 0.4)), **when()),
        "hung disk": lambda: HungDisk(host=someone(), **(when() | {"seconds": chance.choice((1.0, 3.0, 15.0))})),
        "broken disk": lambda: BrokenDisk(host=someone(), **when()),
        "full disk": lambda: FullDisk(host=someone(), is_full=chance.random() < 0.3, **when()),
        "rot": lambda: Rot(host=someone(), **when()),
        "hand over": lambda: HandOver(**when()),
        "bad gpu": lambda: BadGpu(host=someone(), at=chance.uniform(5.0, 45.0), seconds=25.0),
    }
    chosen = chance.sample(sorted(kinds), chance.randint(3, 7))
    faults = [kinds[chance.choice(chosen)]() for _ in range(chance.randint(5, 25))]
    asleep: set[int] = set()
    for fault in list(faults):
        if isinstance(fault, Suspend):  # overlapping suspends would turn the host's clock back
            if fault.host in asleep:
                faults.remove(fault)
            asleep.add(fault.host)
    return size, sorted(faults, key=lambda fault: fault.at)


def _long_outage(seed: int, size: int) -> Fault:
    """Return a fault that lasts until its node is declared lost, which few of the others do."""
    chance = random.Random(f"{seed}/outage")
    host, when = chance.randrange(size), {"at": chance.uniform(15.0, 45.0), "seconds": 20.0}
    return chance.choice((PowerOff(host=host, **when), _partition(frozenset({host}), size, is_one_way=False, **when)))


def _partition(sources: frozenset[int], size: int, *, is_one_way: bool, **when: float) -> Partition:
    return Partition(sources=sources, targets=frozenset(range(size)) - sources, is_one_way=is_one_way, **when)


def founded[Made: Together](seed: int | str, size: int, clocks: float = 0.0, make: type[Made] = Working) -> Made:  # type: ignore[assignment]
    """Return a bootstrapped cluster with all nodes admitted. `clocks` is the largest clock drift, as a fraction."""
    together = make(seed, size, clock_rates=lambda chance: chance.uniform(1 - clocks, 1 + clocks))
    together.start_all()
    together.run(1.0)
    first = together.log_on(together.hosts[0].disk.node)
    assert first is not None
    admitted = [
        AdmitNode(
            node=host.disk.node,
            name=host.name,
            advertise=host.address.host,
            capabilities=together.capabilities(host),
        )
        for host in together.hosts
    ]
    for command in (CreateCluster(cluster_id=together.id, feature_level=OLDEST_LIVE_LEVEL), *admitted):
        first.ask(partial(command_wanted, command), lambda answer: None)
    return together


@dataclass(frozen=True, slots=True)
class Life:
    together: Working
    clients: Clients
    people: People


def life(
    seed: int,
    only: Sequence[int] | None = None,
    begun: Callable[[Life], None] = lambda _: None,
    users: type[People] = People,
) -> Life:
    """Play one seed, raising AssertionError on a violation. `begun` gets the cluster before the first fault."""
    size, faults = draw(seed)
    if issubclass(users, BatchUsers):
        faults.append(_long_outage(seed, size))
    # The run's garbage is freed all at once at the end.
    gc.disable()
    try:
        together = founded(seed, size, clocks=(0.0, 0.0, 0.05)[seed % 3])
        lived = Life(together, Clients(together, 3), users(together))
        begun(lived)
        for number, fault in enumerate(faults):
            if only is None or number in only:
                together.timeline.at(fault.at, _begin, together, fault)
        together.run(SECONDS + 16.0)
        calm(lived)
    finally:
        gc.enable()
    return lived


def _begin(together: Together, fault: Fault) -> None:
    together.say(str(fault))
    fault.begin(together)
    together.timeline.after(fault.seconds, fault.end, together)


def calm(lived: Life) -> None:
    """Restart every stopped daemon. The cluster must then recover by itself."""
    together, clients = lived.together, lived.clients
    together.say("all is calm")
    for host in together.hosts:
        log = together.log_on(host.disk.node)
        if log is None:
            together.start(host)
        elif log.failed:
            together.restart(host)
    together.wait_for(lambda: together.leading() is not None, LED_SECONDS)
    size = len(together.hosts)
    wanted = 1 if size < 3 else 3 if size < 7 else 5

    def is_settled() -> bool:
        led = together.leading()
        if led is None or led.machine is None or led.machine.consensus.config.is_joint:
            return False
        state = led.machine.state
        having = {node for node in state.voters | state.standbys if together.has_log(node)}
        return len(state.voters) == wanted and having == state.voters | state.standbys

    together.wait_for(is_settled, CALM_SECONDS, 0.5)
    clients.is_over = lived.people.is_over = True
    if isinstance(lived.people, BatchUsers):
        _finish_batches(together, lived.people)
    if isinstance(lived.people, ImageUsers):
        lived.people.settle()
    _be_well(together)  # as far as the drained nodes allow
    lived.people.end()
    _be_well(together)
    if wanted == 1:
        together.run(CALL_SECONDS_MAX)  # a vote that was lent for a drain returns
    led, elections = together.leading(), together.promises.elections
    together.run(CALL_SECONDS_MAX + 2.0)
    assert together.leading() is led, f"another leads, and nothing has happened\n{together.tail()}"
    assert together.promises.elections == elections, f"an election, and nothing has happened\n{together.tail()}"
    _commit(together)
    _catch_up(together)
    _judge(lived)


def _finish_batches(together: Working, users: BatchUsers) -> None:
    users.end()
    try:
        together.wait_for(lambda: together.leading() is not None and not users.unfinished(), BATCHES_SECONDS, 1.0)
    except AssertionError as error:
        raise AssertionError(f"{users.unfinished()} never end: {error}") from error


def _be_well(together: Working) -> None:
    """Wait until exactly the requested replicas run."""
    try:
        together.wait_for(lambda: not together.across.unwell(), WELL_SECONDS, 0.5)
    except AssertionError as error:
        raise AssertionError(f"{together.across.unwell()}: {error}") from error


def _commit(together: Together) -> None:
    """Check that a new command commits."""
    answers: list[object] = []
    led = together.leading()
    assert led is not None
    led.ask(partial(command_wanted, StopJob(job=JobId("j-none"), reason=GONE)), answers.append)
    together.wait_for(lambda: bool(answers), COMMITTED_SECONDS)
    assert isinstance(answers[0], Decided), answers
    together.run(0.5)


def _catch_up(together: Together) -> None:
    """Wait until every log has applied what the leader has. A job that ends just now leaves a commit in flight."""

    def lagging() -> list[str]:
        led = together.leading()
        assert led is not None, f"nobody leads\n{together.tail()}"
        state = led.machine.state
        logs = [together.log_on(node) for node in state.voters | state.standbys]
        applied = {log.process: log.machine.state.index for log in logs}
        return [f"{process} is at {at} of {state.index}" for process, at in applied.items() if at != state.index]

    try:
        together.wait_for(lambda: not lagging(), CATCH_UP_SECONDS)
    except AssertionError as error:
        raise AssertionError(f"{lagging()}: {error}") from error


def _judge(lived: Life) -> None:
    together, clients = lived.together, lived.clients
    led = together.leading()
    assert led is not None, f"nobody leads\n{together.tail()}"
    assert led.machine is not None
    state = led.machine.state
    for key, id in clients.jobs.items():
        assert id in state.jobs, f"{key} ({id}) was acknowledged, and is gone"
    assert encode(_replayed(together, state)) == encode(state), "the whole log, applied anew, makes another state"
    together.across.check_log(together.promises.whole_log(state))
    verdict = check(clients.history, JobOfAKey())
    assert isinstance(verdict, Linearizable), verdict.told()


def _replayed(together: Together, state: ClusterState) -> ClusterState:
    """Return the state from replaying the whole log without a snapshot."""
    founder = together.hosts[0].disk.node
    log = Log(Base(config=Config(voters=frozenset({founder}))), together.promises.whole_log(state))
    consensus = Consensus(
        founder,
        log,
        term=state.term,
        voted_for=None,
        is_vouched=False,
        profile=PROFILE,
        random=random.Random(0),
        now=Instant(0.0),
    )
    replicated = ReplicatedState(consensus, ClusterState(), write=encode, read=read_entry)
    replicated.look_ahead(log.last)
    return replicated.tip


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.sim.consensus_run", description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--seeds", type=int, default=1)
    parser.add_argument("--only", help="numbers of the faults that happen, with commas")
    parser.add_argument("--story", action="store_true")
    parser.add_argument("--batches", action="store_true", help="submit arrays, gangs and preemptible jobs")
    parser.add_argument("--images", action="store_true", help="submit jobs with images, move tags and fail pulls")
    parser.add_argument("--owners", action="store_true", help="submit jobs of several owners, and change their quotas")
    given = parser.parse_args()
    users = Owners if given.owners else BatchUsers if given.batches else ImageUsers if given.images else People
    only = None if given.only is None else [int(word) for word in given.only.split(",") if word]
    began, failed, node_seconds, operations, elections = time.process_time(), [], 0.0, 0, 0
    counts = Counter[str]()
    for seed in range(given.seed, given.seed + given.seeds):
        made: list[Life] = []
        try:
            life(seed, only, begun=made.append, users=users)
        except AssertionError as error:
            failed.append(seed)
            print(f"--seed {seed}: {error}", flush=True)
            if given.seeds == 1:
                print(made[0].together.tail(120))
                raise
        together, clients = made[0].together, made[0].clients
        if given.story:
            print(together.tail(1000))
        node_seconds += len(together.hosts) * together.now
        operations += len(clients.history)
        elections += together.promises.elections
        counts.update(together.across.counts)
    print(
        f"seeds {given.seed} to {given.seed + given.seeds - 1}: {len(failed)} failed {failed or ''}; {operations} "
        f"operations, {elections} elections, {', '.join(f'{count} {what}' for what, count in sorted(counts.items()))}, "
        f"{node_seconds:.0f} node-seconds in {time.process_time() - began:.1f} s"
    )
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
