"""Look up peers' names, addresses and records, build the node table, and log membership changes."""

import re
from collections.abc import Callable, Sequence

import structlog
import trio
from msgspec.structs import replace

from gpulayer.core.gossip.core import Gossip
from gpulayer.core.gossip.messages import MemberChanged
from gpulayer.core.membership.access_control import AccessControl
from gpulayer.core.views.node_table import make_table
from gpulayer.model.ids import NODE_ID_PATTERN, NodeId
from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.member import Member
from gpulayer.model.nodes.node_view import Table
from gpulayer.model.nodes.record import NODE_KEY, TASKS_KEY, NodeFacts, NodeRecord, TaskStates
from gpulayer.runtime.storage.peer_cache import CachedPeer, PeerCache
from gpulayer.wire.peer.record import ReadRecord, read, version_of

log = structlog.get_logger()

# Requests that arrive this close together share one table.
TABLE_SECONDS = 0.02


class PeerDirectory:
    """What this node knows about its peers, from gossip, the registry and the peer cache."""

    def __init__(
        self, name: str, gossip: Gossip, access: AccessControl, cache: PeerCache, on_change: Callable[[], None]
    ) -> None:
        self.own = gossip.own.id
        self.leader: NodeId | None = None
        self.listening_since = 0.0
        self.is_unique = False
        """Whether this node has passed the clone check."""
        self._name = name
        self._gossip = gossip
        self._access = access
        self._cache = cache
        self._on_change = on_change
        self._records: dict[NodeId, ReadRecord] = {}
        self._tasks: dict[NodeId, tuple[TaskStates, ReadRecord]] = {}
        """The states that are newer than their node's gossiped record."""
        self._table: tuple[float, Table] | None = None
        self._unnamed: dict[NodeId, MemberChanged] = {}
        """Arrivals that are logged once the node's record gives its name."""

    def addresses(self, node: NodeId) -> tuple[Address, ...]:
        member = self._gossip.member(node)
        if member is not None and member.addresses:
            return member.addresses
        return next((peer.addresses for peer in self._cache.peers if peer.id == node), ())

    def all_addresses(self) -> list[Sequence[Address]]:
        """Return the addresses of each known peer. The leader comes first, because it knows every running node."""
        known: dict[NodeId, Sequence[Address]] = {each.id: each.addresses for each in self._cache.peers}
        known |= {each.id: each.addresses for each in self._gossip.members().values() if each.addresses}
        known.pop(self.own, None)
        return [known[node] for node in sorted(known, key=lambda node: node != self.leader)]

    def name_of(self, node: NodeId) -> str:
        """Return the name from the node's record, the registry or the peer cache, or else its id."""
        if node == self.own:
            return self._name
        if (facts := self._facts(node)) is not None:
            return facts.name
        if (registered := (self._access.registry or {}).get(node, node)) != node:
            return registered
        return next((peer.name for peer in self._cache.peers if peer.id == node and peer.name), node)

    def with_names(self, text: str) -> str:
        """Add the name to each node id in a message."""

        def named(found: re.Match[str]) -> str:
            name = self.name_of(NodeId(found[0]))
            return found[0] if name == found[0] else f"{name} ({found[0]})"

        return NODE_ID_PATTERN.sub(named, text)

    def record(self, node: NodeId) -> NodeRecord:
        """Return the node's gossiped record with the latest known states of its tasks, or an empty record."""
        found = self._records[node] = read(self._gossip.record(node), self._records.get(node))
        if node not in self._tasks:
            return found.record
        others = {attempt: each for attempt, each in found.record.replicas.items() if not each.is_task}
        return replace(found.record, replicas=self._tasks[node][1].record.replicas | others)

    def take_tasks(self, tasks: TaskStates) -> None:
        known, decoded = self._tasks.get(tasks.node, (None, None))
        is_newer = known is None or version_of(tasks) > version_of(known)
        if is_newer and self._is_ahead_of_gossip(tasks):
            self._tasks[tasks.node] = tasks, read(tasks.entries, decoded)
            self.changed()

    def tasks_ahead_of_gossip(self) -> list[TaskStates]:
        return [tasks for tasks, _ in self._tasks.values()]

    def _is_ahead_of_gossip(self, tasks: TaskStates) -> bool:
        return version_of(tasks) > self._gossip.record(tasks.node).get(TASKS_KEY, b"")

    def is_voter(self, node: NodeId) -> bool:
        facts = self._facts(node)
        return facts is not None and facts.is_voter

    def _facts(self, node: NodeId) -> NodeFacts | None:
        """Return the facts of the node's record. Unless they have changed, its replicas are not decoded for that."""
        known = self._records.get(node)
        if known is not None and known.values.get(NODE_KEY) == self._gossip.record(node).get(NODE_KEY):
            return known.record.facts
        return self.record(node).facts

    @property
    def is_isolated(self) -> bool:
        """Whether the cluster has other nodes and none of them is reachable."""
        registry = self._access.registry
        is_last = registry is not None and registry.keys() == {self.own}
        return not self.is_unique or (self._gossip.is_isolated and not is_last)

    def table(self) -> Table:
        now = trio.current_time()
        gossip = self._gossip
        registry = self._access.registry
        if self._table is not None and now - self._table[0] < TABLE_SECONDS:
            return self._table[1]
        members = gossip.members()
        table = make_table(
            own=self.own,
            members=members,
            records={node: self.record(node) for node in members},
            registry=None if registry is None else {node: self.name_of(node) for node in registry},
            now=now,
            last_seen_at=gossip.last_seen_at,
            is_isolated=self.is_isolated,
            listening_since=self.listening_since,
            entered=self._access.joined_at,
            leader=self.leader,
            stale=[node for node in members if gossip.is_stale(node)],
            announced={node: gossip.announced_version(node) for node in members},
        )
        self._table = now, table
        return table

    def changed(self) -> None:
        """Invalidate the table and notify its readers."""
        self._table = None
        self._on_change()

    def member_changed(self, change: MemberChanged) -> None:
        before = change.before
        after = change.after
        name = self.name_of(after.id)
        if before is None or before.state != after.state or before.run != after.run:
            if (earlier := self._unnamed.pop(after.id, None)) is not None:
                self._log(earlier, name)
            if name == after.id and after.state == "alive":
                self._unnamed[after.id] = change
            else:
                self._log(change, name)
        if after.state == "left":
            self._cache.update((), gone={after.id})
        elif after.id != self.own and (
            before is None or (before.run, before.addresses) != (after.run, after.addresses)
        ):
            self._remember(after, name)
        self.changed()

    def record_changed(self, node: NodeId) -> None:
        if node in self._tasks and not self._is_ahead_of_gossip(self._tasks[node][0]):
            del self._tasks[node]
        if (change := self._unnamed.pop(node, None)) is not None:
            self._log(change, self.name_of(node))
            self._remember(change.after, self.name_of(node))
        self.changed()

    def forget(self, node: NodeId) -> None:
        self._records.pop(node, None)
        self._tasks.pop(node, None)
        self._unnamed.pop(node, None)
        self.changed()

    def _log(self, change: MemberChanged, name: str) -> None:
        after = change.after
        text = self.with_names(change.text)
        cause = {"cause": after.cause} if after.cause else {}
        log.info(f"member.{after.state}", member=name, id=after.id, epoch=after.run.epoch, text=text, **cause)

    def _remember(self, member: Member, name: str) -> None:
        if member.addresses and member.id not in self._access.removals.leaving:
            peer = CachedPeer(id=member.id, name=name, addresses=member.addresses, epoch=member.run.epoch)
            self._cache.update([peer])
