"""Report the Raft status, and rotate the gossip keys. Responses identify keys by id and never contain a secret."""

import json
from secrets import token_bytes
from typing import Annotated, cast

import trio
from msgspec import Struct
from starlette.requests import Request

from gpulayer.api.components.cluster import LogStatus
from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.operations import operation
from gpulayer.api.http.request_context import PEER_REQUEST, node_of
from gpulayer.api.http.to_leader import ask_leader, own_request, why_no_answer
from gpulayer.core.cluster.commands import InstallKey, RetireKey, RotateAuthority
from gpulayer.core.cluster.nodes.ca_rotation import has_removed_member
from gpulayer.model.errors import GpulayerError, Refused
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.node_view import Table
from gpulayer.model.state.cluster import ClusterState
from gpulayer.runtime.pki import x509
from gpulayer.runtime.pki.secret_keys import with_secrets_key
from gpulayer.wire.api.nodes import versions_to_json
from gpulayer.wire.api.responses.cluster import CaRotationJson, ClusterJson, KeysJson, LogMemberState, LogState
from gpulayer.wire.api.schema import doc

PATH = "/v1/cluster"
# A user is waiting, and a healthy leader responds within milliseconds.
LEADER_SECONDS_MAX = 1.0


@operation("GET", PATH, role="read", users="all", served_by="any_node")
async def cluster(request: Request) -> ClusterJson:
    """Show the leader, the voters, the log position and the key ids.

    Without a leader, this node reports its own log replica, which is useful before a recovery.
    """
    node = node_of(request)
    unknown = None if node.cluster.leads else f"{node.node_name} is not the leader"
    if not node.cluster.leads and PEER_REQUEST not in request.scope:
        head = own_request("GET", PATH)
        try:
            with trio.fail_after(LEADER_SECONDS_MAX):
                return cast(ClusterJson, json.loads(await ask_leader(node, head)))
        except trio.TooSlowError:
            unknown = why_no_answer(node.peers.table(), LEADER_SECONDS_MAX)
        except GpulayerError as error:
            unknown = error.message
    return _document(node, unknown)


def _document(node: NodeFacade, unknown: str | None) -> ClusterJson:
    state = node.cluster.state
    table = node.peers.table()
    log = node.cluster.log_status()
    remarks = log.remarks if log is not None else {}
    members = sorted(state.voters | state.outgoing | state.standbys, key=lambda id: (_part(node, id), _name(table, id)))
    return {
        "cluster_id": state.cluster_id or None,
        "leader": node.lifecycle.leader_name or None,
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
        "ca_rotation": _ca_rotation(node),
        "log_unknown": unknown,
    }


def _part(node: NodeFacade, id: NodeId) -> str:
    if node.cluster.leads and id == node.node_id:
        return "leader"
    return "voter" if id in node.cluster.state.voters | node.cluster.state.outgoing else "standby"


def _name(table: Table, id: NodeId) -> str:
    seen = table.nodes.get(id)
    return (seen.name if seen is not None else "") or id


def _member(node: NodeFacade, table: Table, log: LogStatus | None, id: NodeId) -> LogMemberState:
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
        "lag": max(0, node.cluster.state.index - match) if match is not None else None,
        "answered_seconds_ago": round(keepalive, 3) if keepalive is not None else None,
        "remark": log.remarks.get(id, "") if log is not None else "",
    }


def _log(node: NodeFacade, log: LogStatus | None) -> LogState | None:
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
        "age_seconds": round(node.cluster.age_seconds, 3),
    }


@operation("POST", "/v1/cluster/rotate-keys", role="admin", errors=(409, 507))
async def rotate_keys(request: Request) -> KeysJson:
    """Start replacing the gossip encryption key.

    The leader switches to the new key when every live node has it. It retires the old key a day later, or at the next
    rotation. Keys that a removed host knew are replaced and retired without this request.
    """
    node = node_of(request)
    ring = node.cluster.state.key_ring
    if ring.rotation == "using":
        for old in ring.keys[1:]:
            await node.cluster.propose(RetireKey(key_id=old.id))
    await node.cluster.propose(InstallKey(key=x509.new_gossip_key(token_bytes(32))))
    return _keys(node.cluster.state)


class RotateCaBody(Struct, frozen=True):
    finish: Annotated[bool, doc("Also switch to the new CA, and retire the old one.")] = False


@operation("POST", "/v1/cluster/rotate-ca", role="admin", status=202, errors=(409, 507))
async def rotate_ca(request: Request, body: RotateCaBody) -> CaRotationJson:
    """Create a new certificate authority, which every node then also trusts, or continue the rotation in progress."""
    node = node_of(request)
    state = node.cluster.state
    if state.authority is None:
        raise Refused("this node has no certificate authority", hint="start it with gpulayer up")
    if state.ca_rotation is None and has_removed_member(state):
        raise Refused("a removed node still receives the log", hint="wait until gpulayer cluster status omits it")
    new = with_secrets_key(x509.new_authority(state.cluster_id, number=state.index), state.authority)
    await node.cluster.propose(RotateAuthority(authority=new, finishes=body.finish))
    if (found := _ca_rotation(node)) is None:
        raise Refused("the rotation has just ended", hint="see gpulayer cluster status")
    return found


def _ca_rotation(node: NodeFacade) -> CaRotationJson | None:
    state = node.cluster.state
    if (rotation := state.ca_rotation) is None:
        return None
    return {
        "step": rotation.step,
        "finishes": rotation.finishes,
        "new_authority": x509.pin(state.trusted_pems[1 if rotation.step == "trusting" else 0]),
        "waiting_for": sorted(state.nodes[each].name for each in node.cluster.rotation_waits_for()),
    }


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
