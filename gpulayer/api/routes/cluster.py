"""Report the Raft status, and rotate the gossip keys. Responses identify keys by id and never contain a secret."""

import json
from typing import Annotated, Literal, TypedDict, cast

import trio
from starlette.requests import Request

from gpulayer.api.http.backend import LogStatus, NodeFacade
from gpulayer.api.http.operations import operation
from gpulayer.api.http.request_context import PEER_REQUEST, node_of
from gpulayer.api.http.to_leader import ask_leader, why_no_answer
from gpulayer.core.cluster.commands import InstallKey, RetireKey
from gpulayer.model.cluster import ClusterState
from gpulayer.model.errors import GpulayerError
from gpulayer.model.ids import NodeId
from gpulayer.model.node_view import Table
from gpulayer.runtime.pki import x509
from gpulayer.wire.api.jobs import Named
from gpulayer.wire.api.node_types import VersionGroup
from gpulayer.wire.api.nodes import versions_to_json
from gpulayer.wire.api.schema import Count, Utc, doc, one_of
from gpulayer.wire.peer.messages import RequestHead

PATH = "/v1/cluster"
# A user is waiting, and a healthy leader responds within milliseconds.
LEADER_SECONDS_MAX = 1.0


class _Key(TypedDict):
    id: str
    installed_at_utc: Utc
    seals: Annotated[bool, doc("Outgoing gossip is encrypted with this key.")]
    exposed: Annotated[bool, doc("A removed host knew this key, so the leader is replacing it.")]


class KeysJson(TypedDict):
    version: Count
    rotation: Literal["installing", "using"] | None
    changed_at_utc: Utc
    ring: list[_Key]


class _Member(Named):
    part: Annotated[str, one_of(("leader", "voter", "standby"))]
    state: Annotated[str, doc("As in the node list.")]
    match: Annotated[Count | None, doc("The last entry on its disk. Only the leader knows this for other nodes.")]
    lag: Annotated[Count | None, doc("The number of entries that it lacks.")]
    answered_seconds_ago: Annotated[float | None, doc("null for the leader, or if it never responded to this leader.")]
    remark: Annotated[str, doc("Why its part should change or cannot; normally empty.")]


class _Log(TypedDict):
    node: Annotated[str, doc("The node whose log replica is described.")]
    role: Annotated[str, one_of(("leader", "follower", "precandidate", "candidate", "failed"))]
    last_index: Annotated[Count, doc("The last entry, committed or not.")]
    last_term: Count
    first_index: Annotated[Count, doc("The oldest retained entry; 0 if there is none.")]
    snapshot_index: Count
    last_write_seconds: Annotated[float, doc("The duration of the last disk write.")]
    waiting_write_seconds: Annotated[float, doc("The age of the oldest pending disk write.")]
    age_seconds: Annotated[float, doc("An upper bound on how stale the replica is.")]


class ClusterJson(TypedDict):
    cluster_id: Annotated[str | None, doc("null if this node has no log and there is no leader.")]
    leader: str | None
    voters: list[str]
    standbys: Annotated[list[str], doc("Non-voters that replicate the log and can take over a vote.")]
    term: Count
    index: Annotated[Count, doc("The last committed entry.")]
    generation: Annotated[Count, doc("Increases when the cluster is recovered or restored.")]
    feature_level: Annotated[Count, doc("The committed feature level. Every member supports it.")]
    versions: Annotated[list[VersionGroup], doc("The members by their last reported version, lowest level first.")]
    nodes: Count
    members: list[_Member]
    others: Annotated[dict[str, str], doc("Why a node has no log replica, by name.")]
    log: _Log | None
    authority: Annotated[str | None, doc("The SHA-256 fingerprint of the CA certificate.")]
    keys: KeysJson
    log_unknown: Annotated[str | None, doc("Why this comes from one node's log replica and not from the leader.")]


@operation("GET", PATH, role="read", users="all", served_by="any_node")
async def cluster(request: Request) -> ClusterJson:
    """Show the leader, the voters, the log position and the key ids.

    Without a leader, this node reports its own log replica, which is useful before a recovery.
    """
    node = node_of(request)
    unknown = None if node.leads else f"{node.node_name} is not the leader"
    if not node.leads and PEER_REQUEST not in request.scope:
        head = RequestHead(method="GET", path=PATH, query="", headers=(), role="node", body=b"")
        try:
            with trio.fail_after(LEADER_SECONDS_MAX):
                told = json.loads(await ask_leader(node, head))
            # A leader of release 0.1.0 reports neither key.
            return cast(ClusterJson, {"feature_level": 0, "versions": versions_to_json(node.table())} | told)
        except trio.TooSlowError:
            unknown = why_no_answer(node.table(), LEADER_SECONDS_MAX)
        except GpulayerError as error:
            unknown = error.message
    return _document(node, unknown)


def _document(node: NodeFacade, unknown: str | None) -> ClusterJson:
    state, table, log = node.state, node.table(), node.log_status()
    remarks = log.remarks if log is not None else {}
    members = sorted(state.voters | state.outgoing | state.standbys, key=lambda id: (_part(node, id), _name(table, id)))
    return {
        "cluster_id": state.cluster_id or None,
        "leader": node.leader_name or None,
        "voters": sorted(_name(table, id) for id in state.voters),
        "standbys": sorted(_name(table, id) for id in state.standbys),
        "term": state.term,
        "index": state.index,
        "generation": state.generation,
        "feature_level": state.feature_level,
        "versions": versions_to_json(table),
        "nodes": len(state.nodes),
        "members": [_member(node, table, log, id) for id in members],
        "others": {_name(table, id): text for id, text in sorted(remarks.items()) if id not in members},
        "log": _log(node, log),
        "authority": x509.pin(state.authority.certificate_pem) if state.authority is not None else None,
        "keys": _keys(state),
        "log_unknown": unknown,
    }


def _part(node: NodeFacade, id: NodeId) -> str:
    if node.leads and id == node.node_id:
        return "leader"
    return "voter" if id in node.state.voters | node.state.outgoing else "standby"


def _name(table: Table, id: NodeId) -> str:
    seen = table.nodes.get(id)
    return (seen.name if seen is not None else "") or id


def _member(node: NodeFacade, table: Table, log: LogStatus | None, id: NodeId) -> _Member:
    seen = table.nodes.get(id)
    follower = log.members.get(id) if log is not None else None
    has_answered = follower is not None and follower.answered_seconds_ago is not None
    match = follower.match if follower is not None and has_answered else None
    if log is not None and id == node.node_id:
        match = log.last_index
    keepalive = follower.answered_seconds_ago if follower is not None else None
    return {
        "id": id,
        "name": _name(table, id),
        "part": _part(node, id),
        "state": seen.state if seen is not None else "unknown",
        "match": match,
        "lag": max(0, node.state.index - match) if match is not None else None,
        "answered_seconds_ago": round(keepalive, 3) if keepalive is not None else None,
        "remark": log.remarks.get(id, "") if log is not None else "",
    }


def _log(node: NodeFacade, log: LogStatus | None) -> _Log | None:
    """Describe this node's log replica."""
    if log is None:
        return None
    return {
        "node": node.node_name,
        "role": log.role,
        "last_index": log.last_index,
        "last_term": log.last_term,
        "first_index": log.first_index,
        "snapshot_index": log.snapshot_index,
        "last_write_seconds": round(log.last_write_seconds, 6),
        "waiting_write_seconds": round(log.waiting_write_seconds, 3),
        "age_seconds": round(node.age_seconds, 3),
    }


@operation("POST", "/v1/cluster/rotate-keys", role="admin", errors=(409, 507))
async def rotate_keys(request: Request) -> KeysJson:
    """Start replacing the gossip encryption key.

    The leader switches to the new key when every live node has it. It retires the old key a day later, or at the next
    rotation. Keys that a removed host knew are replaced and retired without this request.
    """
    node = node_of(request)
    ring = node.state.key_ring
    if ring.rotation == "using":
        for old in ring.keys[1:]:
            await node.propose(RetireKey(key_id=old.id))
    await node.propose(InstallKey(key=x509.new_gossip_key(node.new_secret())))
    return _keys(node.state)


def _keys(state: ClusterState) -> KeysJson:
    ring = state.key_ring
    return {
        "version": ring.version,
        "rotation": ring.rotation or None,
        "changed_at_utc": ring.changed_at_utc,
        "ring": [
            {
                "id": f"{key.id:08x}",
                "installed_at_utc": key.installed_at_utc,
                "seals": position == 0,
                "exposed": key.id in ring.exposed,
            }
            for position, key in enumerate(ring.keys)
        ],
    }
