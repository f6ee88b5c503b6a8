"""Combine gossip membership, node records and the registry into one node's view of the cluster.

A *member* is gossip's entry for a node, a *record* is what a node publishes about itself, and the *registry* lists the
admitted nodes. `make_table` gives each node a state. For example, gossip declares gpu2 dead. If the leader's TCP probe
still reaches its host, gpu2 is `unsupervised`: only its daemon is down. If the probe fails, gpu2 is `silent`. A node is
*isolated* if it reaches no peer, and *closed* if it may get no new replicas.

Pure, and cheap enough to run for every request because it decodes nothing. The caller caches the NodeRecords, and
decodes one again (wire/peer/record.py) on RecordChanged.
"""

from collections.abc import Iterable, Mapping
from types import MappingProxyType

from msgspec.structs import replace

from gpulayer.core.views.lost_address import at_lost_address
from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.nodes.member import (
    ADDRESS_LOST,
    DISK_LOW,
    DUPLICATE,
    IMPAIRED,
    RESTARTING,
    SLUGGISH,
    TCP_IMPAIRED,
    Member,
)
from gpulayer.model.nodes.node import Shutdown
from gpulayer.model.nodes.node_view import NodeState, NodeView, Table
from gpulayer.model.nodes.record import NodeFacts, NodeRecord, ReplicaRecord
from gpulayer.model.reasons.nodes import address_lost
from gpulayer.model.units import format_duration

_CONDITIONS = (
    (SLUGGISH, "sluggish"),
    (IMPAIRED, "impaired"),
    (TCP_IMPAIRED, "tcp_impaired"),
    (RESTARTING, "restarting"),
    (DUPLICATE, "duplicate"),
    (DISK_LOW, "disk_low"),
    (ADDRESS_LOST, "address_lost"),
)
_NO_RECORD = NodeRecord()
# In a two-node cluster, one missed probe means isolation. Allow the peer the shortest suspicion timeout to refute.
_REFUTES_WITHIN_SECONDS = 3.0

type _Liveness = tuple[NodeState, str, float]
"""A node's state, the reason if it is not alive, and the age of that knowledge in seconds."""
_OWN_LIVENESS: _Liveness = ("alive", "", 0.0)


def make_table(
    *,
    own: NodeId,
    members: Mapping[NodeId, Member],
    records: Mapping[NodeId, NodeRecord],
    registry: Mapping[NodeId, str] | None,
    now: float,
    last_seen_at: float,
    is_isolated: bool,
    listening_since: float = 0.0,
    entered: Mapping[NodeId, float] = MappingProxyType({}),
    leader: NodeId | None = None,
    stale: Iterable[NodeId] = (),
    announced: Mapping[NodeId, int] = MappingProxyType({}),
) -> Table:
    """Return the node table, sorted by id. Instants are monotonic seconds.

    - `registry`: names of the admitted nodes, or None if not known here yet.
    - `last_seen_at`: when the last authenticated message from any peer arrived.
    - `listening_since`: when this node started listening. `entered`: when it learned of each node admitted later.
    - `leader`: the presumed leader; kept in the table only if it is alive or suspect.
    - `stale`: nodes whose record is missing or from an earlier run.
    - `announced`: versions of records that are announced but not received yet.
    """
    names = registry or {}
    unverified = frozenset(stale)
    # Only the leader probes the hosts and restricts nodes. It publishes the results in its own record.
    leader_facts = records.get(leader, _NO_RECORD).facts if leader is not None else None
    restricted = {each.node: each for each in leader_facts.marked} if leader_facts is not None else {}

    nodes: dict[NodeId, NodeView] = {}
    for node in sorted({own, *members, *names}):
        member = members.get(node)
        record = records.get(node, _NO_RECORD)
        is_self = node == own

        if is_self:
            state, reason, age_seconds = _OWN_LIVENESS
        elif member is None:
            state, reason, age_seconds = _liveness_of_unseen(now, entered.get(node), listening_since)
        else:
            is_removed = registry is not None and node not in registry
            state, reason, age_seconds = _liveness_of_member(
                node,
                member,
                leader_facts,
                now=now,
                last_seen_at=last_seen_at,
                is_removed=is_removed,
                is_isolated=is_isolated,
            )

        conditions = _conditions_of(member)
        if is_self and is_isolated:
            conditions = (*conditions, "isolated")
        facts = record.facts
        restrictions = restricted.get(node)
        shutdown = (facts and facts.shutdown) or (restrictions and restrictions.shutdown)
        if shutdown and state not in ("alive", "left"):
            state, reason, conditions = _during_shutdown(shutdown, member, conditions)
        nodes[node] = NodeView(
            id=node,
            name=facts.name if facts else names.get(node, node),
            state=state,
            reason=reason,
            age_seconds=max(0.0, age_seconds),
            facts=facts,
            load=record.load,
            replicas=_replicas_at_lost_address(record) if "address_lost" in conditions else record.replicas,
            conditions=conditions,
            marks=restrictions.marks if restrictions else (),
            blocks=restrictions.blocks if restrictions else (),
            is_self=is_self,
            is_voter=facts.is_voter if facts else False,
            is_member=node in names,
            epoch=member.run.epoch if member else 0,
            incarnation=member.incarnation if member else 0,
            peer_address=member.addresses[0] if member and member.addresses else None,
            is_stale=not is_self and node in unverified,
            announced_version=0 if is_self else announced.get(node, 0),
            refusing=leader_facts.refusing if leader_facts is not None and state == "unsupervised" else (),
        )

    is_leader_there = leader is not None and _is_alive_or_suspect(nodes.get(leader))
    return Table(seen_by=own, nodes=nodes, leader=leader if is_leader_there else None)


def _during_shutdown(
    shutdown: Shutdown, member: Member | None, conditions: tuple[str, ...]
) -> tuple[NodeState, str, tuple[str, ...]]:
    if member is not None and member.state == "alive":
        return "unsupervised", "its host is shutting down", conditions
    return "silent", shutdown.text, ("shut_down",)


def _liveness_of_unseen(now: float, entered_at: float | None, listening_since: float) -> _Liveness:
    """Return the liveness of an admitted node that gossip does not know. It is silent since it could first be seen."""
    if entered_at is None:
        since = listening_since
        event = "started listening"
    else:
        since = entered_at
        event = "learned of it"
    return "silent", f"not seen in the {_ago(now, since)} since this node {event}", now - since


def _liveness_of_member(
    node: NodeId,
    member: Member,
    leader_facts: NodeFacts | None,
    *,
    now: float,
    last_seen_at: float,
    is_removed: bool,
    is_isolated: bool,
) -> _Liveness:
    """Return the liveness of a peer that gossip knows. `last_seen_at` and `is_isolated` are those of the local node."""
    host_answers = leader_facts is not None and node in leader_facts.hosts_up
    host_is_silent = leader_facts is not None and node in leader_facts.hosts_silent
    state, reason = _state_of(member, now, host_answers=host_answers, host_is_silent=host_is_silent)
    if is_removed and state not in ("alive", "left"):
        reason = "removed from the cluster"
    if is_isolated and state in ("alive", "suspect"):
        # The fault may be local, so gossip declares no peer dead, but no peer's state is reliable either.
        may_refute = state == "suspect" and now - last_seen_at < _REFUTES_WITHIN_SECONDS
        if not may_refute:
            state = "silent"
            reason = _reason_while_isolated(member, now)
    # Any peer would have passed on a suspicion, so "alive" is as fresh as the last message from any peer.
    known_at = last_seen_at if state == "alive" else _quiet_since(member)
    return state, reason, now - known_at


def _replicas_at_lost_address(record: NodeRecord) -> Mapping[AttemptId, ReplicaRecord]:
    """The node reports this itself, but its new record may not arrive, because peers pull it from the lost address."""
    if record.facts is None:
        return record.replicas
    why = address_lost(record.facts.name, record.facts.advertise)
    return {
        attempt: each if each.status.port is None else replace(each, status=at_lost_address(each.status, why))
        for attempt, each in record.replicas.items()
    }


def why_closed(node: NodeView) -> str:
    """Return why a node is unschedulable, if it is. It has no durations, since a change triggers a new plan."""
    if node.state != "alive":
        return node.state_text
    if node.troubles:
        full_disk = node.facts.capabilities.full_disk if node.facts and "disk_low" in node.troubles else ""
        return ", ".join(node.troubles) + (f": {full_disk}" if full_disk else "")
    if node.is_self:
        return ""
    return "no resource report yet" if node.facts is None or node.is_stale else ""


def _state_of(member: Member, now: float, *, host_answers: bool, host_is_silent: bool) -> tuple[NodeState, str]:
    """Return a member's user-facing state, and the reason if it is not alive.

    `host_answers` and `host_is_silent` are the result of the leader's TCP probe; both are false until there is one.
    """
    if member.state == "left":
        return "left", f"left the cluster {_ago(now, member.changed_at)} ago"
    quiet = _ago(now, _quiet_since(member))
    if member.state == "dead" and host_is_silent:
        # The TCP probe overrides whatever was known when the daemon went down.
        return "silent", f"unreachable for {quiet}"
    if host_is_silent and (member.state == "suspect" or member.flags & TCP_IMPAIRED):
        if member.flags & ADDRESS_LOST:
            return "silent", "its host no longer has its advertised address; restart its daemon"
        if member.state == "suspect":
            return "silent", "the host is down, or a firewall blocks it"
        return "silent", "sends gossip, but accepts no connections; check its firewall"
    if member.flags & RESTARTING:
        # Every orderly exit sets this flag, whether or not anything starts the daemon again.
        replicas = "replicas that it left keep running"
        if member.state == "dead":
            return "unsupervised", f"daemon stopped {quiet} ago; {replicas}; start the daemon again on that host"
        return "unsupervised", f"daemon is stopping or restarting; {replicas}"
    if member.state == "alive":
        return "alive", ""
    if member.cause == "daemon" and member.state == "dead":
        return "unsupervised", f"daemon unreachable for {quiet} (the host is up)"
    if member.state == "dead" and host_answers:
        return "unsupervised", f"daemon unresponsive for {quiet} (the host responds; the daemon may be hung)"
    return "suspect" if member.state == "suspect" else "silent", f"unreachable for {quiet}"


def _reason_while_isolated(member: Member, now: float) -> str:
    if not member.last_seen_at:
        return "never seen; the local node cannot reach any peer"
    return f"last seen {_ago(now, member.last_seen_at)} ago; the local node cannot reach any peer"


def _quiet_since(member: Member) -> float:
    # In a large cluster, other nodes may have seen the member up to the moment it became suspect.
    return max(member.last_seen_at, member.suspected_at)


def _ago(now: float, then: float) -> str:
    return format_duration(max(0, round(now - then)))


def _conditions_of(member: Member | None) -> tuple[str, ...]:
    if member is None or not member.flags:
        return ()
    return tuple(word for flag, word in _CONDITIONS if member.flags & flag)


def _is_alive_or_suspect(seen: NodeView | None) -> bool:
    return seen is not None and seen.state in ("alive", "suspect")
