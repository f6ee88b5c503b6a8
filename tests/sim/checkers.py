"""Check gossip's invariants while a cluster is simulated.

Local invariants are checked after each event, and global ones once per simulated second. A violation raises Broken,
with the invariant and the history of the node.
"""

from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from gpulayer.core.gossip.departure import NOTIFIED_PER_ROUND
from gpulayer.core.gossip.messages import (
    Alive,
    Dead,
    Delta,
    GossipEffect,
    GossipEvent,
    Left,
    MemberChanged,
    MemberForgotten,
    Message,
    Newer,
    Ping,
    Received,
    SendDatagram,
    SetOwn,
    Suspect,
    Vouch,
)
from gpulayer.core.gossip.suspicion import VOUCH_INTERVAL
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.member import Member, Run
from gpulayer.model.nodes.record import RECORD_BYTES_MAX
from gpulayer.model.units import Instant
from gpulayer.wire.peer.datagram import OVERHEAD
from gpulayer.wire.peer.gossip import written
from gpulayer.wire.peer.packet_filter import Opened

if TYPE_CHECKING:
    from tests.sim.cluster import Cluster
    from tests.sim.processes import Host, Process

RANK = {"alive": 0, "suspect": 1, "dead": 2, "left": 3}
LOOK_EVERY = 1.0
# Averaged over BUDGET_WINDOW seconds, which allows for the peak of a table sync or a join.
BUDGET_WINDOW = 20
BYTES_PER_SECOND_MAX = 150_000
PACKETS_PER_SECOND_MAX = 400
# A rumour that is sent again after this long counts as a new one.
RUMOUR_LIFE = 20.0
# A factor in the limit on how often one node sends one rumour.
SENDS_PER_RUMOUR = 4
_ACCUSATIONS = (Suspect, Dead, Left)
_RUMOURS = frozenset((Alive, Suspect, Dead, Left, Newer, Vouch))


class Broken(AssertionError):
    """An invariant violation."""


@dataclass(slots=True)
class _Owned:
    """What a run has published about itself so far."""

    incarnation: int = 0
    version: tuple[int, int] = (0, 0)
    key_versions: dict[str, int] = field(default_factory=dict)
    values: dict[str, bytes | None] = field(default_factory=dict)
    ever: set[tuple[str, bytes]] = field(default_factory=set)


@dataclass(slots=True)
class _Held:
    """An observer's last reported view of a node."""

    member: Member
    suspect_since: Instant
    """On the observer's clock."""


class Checks:
    def __init__(self, bytes_per_second_max: int = BYTES_PER_SECOND_MAX) -> None:
        self.due_at = LOOK_EVERY
        self.bytes_per_second_max = bytes_per_second_max
        self.excused_until: dict[int, float] = {}
        """Until when each live host, by index, may be declared dead."""
        self.all_excused_until = 0.0
        self._cluster: Cluster | None = None
        self._owned: dict[Run, _Owned] = {}
        self._seen_own: dict[Process, Member] = {}
        """Each process's own member entry after its last step. Any change makes a new object."""
        self._held: dict[Process, dict[NodeId, _Held]] = {}
        self._left: set[Run] = set()
        """Runs that some node knows to have left."""
        self._leaving: set[Run] = set()
        """Runs that have announced that they leave."""
        self._buried: set[tuple[Run, int]] = set()
        self._sends: dict[tuple[Process, bytes, int], int] = {}
        """Send counts by process, encoded rumour and time window."""
        self._asked: dict[Process, int] = {}
        """Per process, the packets and frames that call for a refutation."""
        self._looked_at: dict[Process, dict[NodeId, Mapping[str, bytes]]] = {}
        """Cached records that were already verified. Any change makes a new object."""
        self._spent: dict[int, deque[tuple[int, int]]] = {}

    def watch(self, cluster: Cluster) -> None:
        self._cluster = cluster

    @property
    def cluster(self) -> Cluster:
        assert self._cluster is not None
        return self._cluster

    def excuse(self, hosts: Sequence[int], until: float) -> None:
        """Allow these hosts to be declared dead until the given time."""
        if len(hosts) >= len(self.cluster.hosts):
            self.all_excused_until = max(self.all_excused_until, until)
        for host in hosts:
            self.excused_until[host] = max(self.excused_until.get(host, 0.0), until)

    # --- after each event ---------------------------------------------------------------------------------------

    def stepped(self, process: Process, event: GossipEvent, effects: Sequence[GossipEffect]) -> None:
        if isinstance(event, SetOwn):
            self._note_own_values(process, event)
        self._note_own(process)
        if isinstance(event, Received):
            for message in event.messages:
                if _asks_for_own_word(message, process):
                    self._asked[process] = self._asked.get(process, 0) + 1
                    break
        for effect in effects:
            match effect:
                case SendDatagram(to=to, messages=messages):
                    self._sent(process, to, messages)
                case MemberChanged():
                    self._changed(process, effect, _has_only_records(event))
                case MemberForgotten(node=node):
                    self._held.get(process, {}).pop(node, None)

    def injected(self, process: Process, data: bytes, opened: Opened) -> None:
        """Check that an injected packet has no effect, and gets at most one challenge in reply."""
        promise = "a replayed or damaged packet changes nothing"
        if opened.received:
            raise self._broken(promise, process, None, f"it was taken: {opened.received}")
        if len(opened.replies) > 1 or any(len(reply) > len(data) + OVERHEAD for reply in opened.replies):
            raise self._broken(promise, process, None, "it was answered with more than one question")

    def _note_own_values(self, process: Process, event: SetOwn) -> None:
        """Record a change of one key, so that the version of each key is known."""
        assert len(event.values) == 1, "the simulator sets one key at a time"
        owned = self._owned.setdefault(process.run, _Owned())
        version = process.gossip.own.version
        for key, value in event.values.items():
            if version != owned.version and owned.values.get(key) != value:
                owned.key_versions[key] = version[1]
                owned.values[key] = value
                if value is not None:
                    owned.ever.add((key, value))

    def _note_own(self, process: Process) -> None:
        own = process.gossip.own
        if self._seen_own.get(process) is own:
            return
        self._seen_own[process] = own
        if own.state == "left":
            self._leaving.add(process.run)
        owned = self._owned.setdefault(process.run, _Owned())
        if own.incarnation < owned.incarnation or own.version < owned.version:
            raise self._broken(
                "what a node says of itself never goes back", process, process.host, f"{own} after {owned}"
            )
        owned.incarnation, owned.version = own.incarnation, own.version

    def _changed(self, process: Process, effect: MemberChanged, only_records: bool) -> None:
        after = effect.after
        if after.run == process.run:
            return
        subject = self._host_of(after.run)
        held = self._held.setdefault(process, {})
        before = held.get(after.id)
        told = None if before is None else before.member
        if effect.before is None:
            is_next = told is None or (told.run.epoch < after.run.epoch and told.state in ("dead", "left"))
        else:
            is_next = told is not None and _key(effect.before) == _key(told)
        if not is_next:
            raise self._broken(
                "a subscriber sees every step, joined first", process, subject, f"{effect.before} where {told} was told"
            )
        if after.id not in self.cluster.cloned:  # for a cloned node, the only guarantee is that both copies are warned
            self._check_owner(process, subject, after)
            if told is not None:
                self._check_order(process, subject, told, after)
        if only_records and told is not None and (told.run, told.state) != (after.run, after.state):
            raise self._broken("a record says nothing about life", process, subject, f"{told.state} -> {after.state}")
        now = process.local_now
        since = now
        if after.state == "suspect" and told is not None and told.state == "suspect":
            assert before is not None
            since = now if told.incarnation != after.incarnation or told.run != after.run else before.suspect_since
        # A run that was killed is also reported as left, by the nodes that see its next run.
        if after.state == "left" and after.run in self._leaving:
            self._left.add(after.run)
        if after.state == "dead" and (told is None or told.state != "dead"):
            self._died(process, subject, before, after)
        if before is not None and after.state == "dead":
            since = before.suspect_since
        held[after.id] = _Held(after, since)

    def _check_owner(self, process: Process, subject: Host | None, after: Member) -> None:
        owned = self._owned.get(after.run)
        if owned is None:
            raise self._broken("a member has been a run", process, subject, f"nobody ever was {after.run}")
        if after.incarnation > owned.incarnation or after.version > owned.version:
            raise self._broken(
                "only the owner raises its incarnation and its version",
                process,
                subject,
                f"{after.incarnation}, {after.version} held; {owned.incarnation}, {owned.version} said",
            )

    def _check_order(self, process: Process, subject: Host | None, told: Member, after: Member) -> None:
        if after.run.epoch < told.run.epoch:
            raise self._broken("an older epoch changes nothing", process, subject, f"{told.run} -> {after.run}")
        if told.run != after.run:
            return
        if told.state == "left" and after.state != "left":
            raise self._broken("who left does not come back in that epoch", process, subject, f"left -> {after.state}")
        if (after.incarnation, RANK[after.state]) < (told.incarnation, RANK[told.state]):
            raise self._broken(
                "a member's state never goes back at one incarnation",
                process,
                subject,
                f"{told.state} at {told.incarnation} -> {after.state} at {after.incarnation}",
            )

    def _died(self, process: Process, subject: Host | None, before: _Held | None, after: Member) -> None:
        cluster = self.cluster
        is_first = (after.run, after.incarnation) not in self._buried
        self._buried.add((after.run, after.incarnation))
        if is_first and after.cause == "silent":
            least = cluster.profile.suspicion_bounds(1)[0]
            waited = (
                0.0 if before is None or before.member.state != "suspect" else process.local_now - before.suspect_since
            )
            if waited < least - 0.01:
                raise self._broken(
                    "a suspicion runs for its whole time, anew at each incarnation",
                    process,
                    subject,
                    f"declared dead {waited:.3f} s after it was suspected at {after.incarnation}; {least:g} s at least",
                )
        now = cluster.timeline.now
        if subject is None or now < self.all_excused_until or now < self.excused_until.get(subject.index, 0.0):
            return
        if after.run in self._left:
            raise self._broken("who left is never reported dead", process, subject, f"{process} holds it as dead")
        if subject.process is None or subject.process.run != after.run or not subject.is_on:
            return
        if subject.process.departed is not None or subject.process.is_leaving:
            return
        if not is_first and process.was_away(cluster.profile.suspicion_min):
            return  # it first reads its backlog, which may accuse nodes that have since returned
        raise self._broken(
            "a node that is there, and is heard by most, is never thought dead",
            process,
            subject,
            f"{process} holds {subject.name} as dead ({after.cause})",
        )

    def _sent(self, process: Process, to: NodeId, messages: Sequence[Message]) -> None:
        """Check that a node sends each rumour only a bounded number of times."""
        cluster = self.cluster
        size, period = len(cluster.hosts), int(cluster.now / RUMOUR_LIFE)
        for message in messages:
            if type(message) not in _RUMOURS:
                continue
            if isinstance(message, _ACCUSATIONS) and message.node == to:
                continue  # every packet to an accused node repeats the accusation
            is_own_word = isinstance(message, Alive) and message.run == process.run
            if is_own_word:
                member = process.gossip.member(to)
                if member is None or member.last_seen_at == 0.0:
                    continue  # a node introduces itself to a peer that does not know it
            key = (process, written(message), period)
            self._sends[key] = count = self._sends.get(key, 0) + 1
            if count <= 8 * size:
                continue
            times = cluster.profile.transmissions(size)
            most = SENDS_PER_RUMOUR * times + 8 * size
            if is_own_word:
                # One refutation for each accusing packet.
                most += self._asked.get(process, 0)
            elif isinstance(message, Left) and message.node == process.run.node:
                rounds = cluster.profile.leave_timeout / cluster.profile.gossip_interval
                most += int(rounds + 1) * NOTIFIED_PER_ROUND
            elif isinstance(message, Vouch):
                # A witness repeats this while it holds, and its direct receivers forward each repetition.
                most += int(RUMOUR_LIFE / VOUCH_INTERVAL) * times
            if count > most:
                raise self._broken("a rumour dies out", process, None, f"told {count} times: {message}")

    # --- once a second ------------------------------------------------------------------------------------------

    def look(self, now: float) -> None:
        if now < self.due_at:
            return
        self.due_at += LOOK_EVERY
        cluster = self.cluster
        size_max = cluster.profile.packet_bytes_max
        if cluster.network.packet_bytes_max > size_max:
            raise Broken(
                f"no packet is larger than {size_max} bytes: one of {cluster.network.packet_bytes_max} was sent"
            )
        for process in cluster.processes():
            process.gossip.check()
            process.gate.check()
            self._check_records(process)
        self._check_budget()
        if len(self._sends) > 200_000:
            self._sends.clear()

    def _check_records(self, process: Process) -> None:
        """Check that each cached record is a complete earlier version of its owner's record."""
        gossip, looked_at = process.gossip, self._looked_at.setdefault(process, {})
        for node, member in gossip.members().items():
            record = gossip.record(node)
            if node == process.run.node or looked_at.get(node) is record or node in self.cluster.cloned:
                continue
            owned = self._owned.get(member.run)
            if owned is None:
                continue
            epoch, _, version = gossip._records.version_of(node)
            if epoch != member.run.epoch or version == 0:
                continue
            looked_at[node] = record
            if sum(map(len, record.values())) > RECORD_BYTES_MAX:
                raise self._broken(
                    "what is held of a record is bounded", process, self._host_of(member.run), "too large"
                )
            for key, value in record.items():
                if (key, value) not in owned.ever:
                    raise self._broken(
                        "a record holds what its owner wrote",
                        process,
                        self._host_of(member.run),
                        f"{key} is not its own",
                    )
            for key, at in owned.key_versions.items():
                if at <= version and record.get(key) != owned.values[key]:
                    raise self._broken(
                        "a copy of a record is whole up to its version",
                        process,
                        self._host_of(member.run),
                        f"{key} of version {at} is not in a copy of version {version}",
                    )

    def _check_budget(self) -> None:
        for host in self.cluster.hosts:
            spent = self._spent.setdefault(host.index, deque(maxlen=BUDGET_WINDOW + 1))
            spent.append((host.bytes_sent, host.packets_sent))
            if len(spent) <= BUDGET_WINDOW:
                continue
            size, packets = ((spent[-1][i] - spent[0][i]) / BUDGET_WINDOW for i in (0, 1))
            if size > self.bytes_per_second_max or packets > PACKETS_PER_SECOND_MAX:
                raise Broken(
                    f"a node keeps within its budget: {host.name} sent {size:.0f} bytes and {packets:.0f} packets a "
                    f"second for {BUDGET_WINDOW} s\n{self.cluster.tail()}"
                )

    # --- reporting ----------------------------------------------------------------------------------------------

    def _host_of(self, run: Run) -> Host | None:
        """Return the host of this run if it is alive, else any host of the node."""
        having = [host for host in self.cluster.hosts if host.disk.node == run.node]
        for host in having:
            if host.process is not None and host.process.run == run:
                return host
        return having[0] if having else None

    def _broken(self, promise: str, process: Process, subject: Host | None, how: str) -> Broken:
        cluster = self.cluster
        lines = [f"at {cluster.now:.3f} s: {promise}: {how}"]
        if subject is not None:
            lines.append(f"what {process} remembers of {subject.name}:\n{cluster.history(process.host, subject)}")
        lines.append(f"the last that happened:\n{cluster.tail()}")
        return Broken("\n".join(lines))


def _asks_for_own_word(message: Message, process: Process) -> bool:
    """Return whether a message accuses the process, or is addressed to its predecessor."""
    if isinstance(message, Ping):
        return message.target != process.run.node or message.epoch != process.run.epoch
    return isinstance(message, _ACCUSATIONS) and message.node == process.run.node


def _has_only_records(event: GossipEvent) -> bool:
    return isinstance(event, Received) and {type(message) for message in event.messages} == {Delta}


def _key(member: Member) -> tuple[Run, int, str]:
    return member.run, member.incarnation, member.state
