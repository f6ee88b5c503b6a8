"""What the agreement is made of: who leads and votes, how far the log is; and the keys that close a cluster to others.

Keys are told by their ids and states. A secret of the cluster is in no answer.
"""

from __future__ import annotations

import json

import trio
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from gpulayer.api.http.backend import LogStatus, NodeFacade
from gpulayer.api.http.query import Query
from gpulayer.api.http.request_context import ASKED_BY_PEER, LocalRoute, answer, body_of, node_of
from gpulayer.api.http.to_leader import ask_leader, why_no_answer
from gpulayer.core.cluster.commands import InstallKey, RetireKey
from gpulayer.model.cluster import ClusterState
from gpulayer.model.errors import GpulayerError
from gpulayer.model.ids import NodeId
from gpulayer.model.node_view import Table
from gpulayer.runtime.pki import x509
from gpulayer.wire.api.bodies import Json, key_ring_to_json, parse_empty
from gpulayer.wire.api.nodes import versions_to_json
from gpulayer.wire.peer.messages import RequestHead

PATH = "/v1/cluster"
# As for /v1/status: a person waits for it.
LEADER_SECONDS_MAX = 1.0


async def cluster_status(request: Request) -> Response:
    """By the leader's word. Without one, what this node's own copy says: to look at before a cluster is
    recovered."""
    Query(request, ())
    node = node_of(request)
    unknown = None if node.leads else f"{node.node_name}, which was asked, does not lead"
    if not node.leads and ASKED_BY_PEER not in request.scope:
        head = RequestHead(method="GET", path=PATH, query="", headers=(), role="node", body=b"")
        try:
            with trio.fail_after(LEADER_SECONDS_MAX):
                told = json.loads(await ask_leader(node, head))
            # A leader of release 0.1.0 reports neither key.
            return answer({"feature_level": 0, "versions": versions_to_json(node.table())} | told)
        except trio.TooSlowError:
            unknown = why_no_answer(node.table(), LEADER_SECONDS_MAX)
        except GpulayerError as error:
            unknown = error.message
    return answer(_document(node, unknown))


def _document(node: NodeFacade, unknown: str | None) -> Json:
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


def _member(node: NodeFacade, table: Table, log: LogStatus | None, id: NodeId) -> Json:
    seen = table.nodes.get(id)
    follower = log.members.get(id) if log is not None else None
    has_answered = follower is not None and follower.answered_seconds_ago is not None
    match = follower.match if follower is not None and has_answered else None
    if log is not None and id == node.node_id:
        match = log.last_index
    silence = follower.answered_seconds_ago if follower is not None else None
    return {
        "id": id,
        "name": _name(table, id),
        "part": _part(node, id),
        "state": seen.state if seen is not None else "unknown",
        "match": match,
        "lag": max(0, node.state.index - match) if match is not None else None,
        "answered_seconds_ago": round(silence, 3) if silence is not None else None,
        "remark": log.remarks.get(id, "") if log is not None else "",
    }


def _log(node: NodeFacade, log: LogStatus | None) -> Json | None:
    """The copy of whoever answers."""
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


async def rotate_keys(request: Request) -> Response:
    """The first step. The leader takes the second one when every live node has the key, and the last a day later, or
    with the next rotation: a second host that is given away on one day knows the key that the first one made new."""
    node = node_of(request)
    Query(request, ())
    parse_empty(body_of(request))
    ring = node.state.key_ring
    if ring.rotation == "using":
        for old in ring.keys[1:]:
            await node.propose(RetireKey(key_id=old.id))
    await node.propose(InstallKey(key=x509.new_gossip_key(node.new_secret())))
    return answer(_keys(node.state))


def _keys(state: ClusterState) -> Json:
    return key_ring_to_json(state.key_ring)


ROUTES = [
    LocalRoute(PATH, cluster_status, methods=["GET"]),
    Route("/v1/cluster/rotate-keys", rotate_keys, methods=["POST"]),
]
