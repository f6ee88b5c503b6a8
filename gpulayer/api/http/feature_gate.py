"""Refuse a request that needs a higher feature level in the two cases where no command reaches this node's log: a dry
run, and a request that would be forwarded to a leader too old to parse it."""

from collections.abc import Callable

from msgspec import Struct

from gpulayer.api.components.facade import NodeFacade
from gpulayer.core.cluster.nodes.feature_levels import rejection
from gpulayer.model.errors import InvalidRequest, Refused
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.state.features import SUPPORTED_LEVEL
from gpulayer.wire.api.fields import merged
from gpulayer.wire.api.job_spec import parse_submit, spec_from_json
from gpulayer.wire.api.request_structs import parse_body
from gpulayer.wire.api.updates import UpdateBody


def require_level(node: NodeFacade, wanted: Struct, level: int) -> None:
    """Raise Refused if a specification or a command needs more than `level`."""
    rejected = rejection(wanted, level, node.peers.table().nodes.values())
    if rejected is not None:
        raise Refused(rejected.message, hint=rejected.hint, code=rejected.code)


def require_leader_support(node: NodeFacade, operation_id: str, body: bytes) -> None:
    """Raise Refused if the request needs more than the leader supports. The leader would report an unknown key."""
    parse = _PARSERS.get(operation_id)
    if parse is None or not body or node.cluster.leader is None:
        return
    leader = node.peers.table().nodes.get(node.cluster.leader)
    if leader is None or leader.facts is None or leader.is_stale or leader.facts.supported_level >= SUPPORTED_LEVEL:
        return
    try:
        wanted = parse(body)
    except InvalidRequest:
        return  # the leader reports what is wrong with it
    require_level(node, wanted, leader.facts.supported_level)


def _updated_spec(body: bytes) -> JobSpec:
    """Apply an update to a minimal service, because this node may not have the job's own spec."""
    request = parse_body(UpdateBody, body)
    minimal = {"name": "service", "kind": "service", "command": ["true"]}
    return spec_from_json(merged(minimal, request.spec or request.changes or {}))


_PARSERS: dict[str, Callable[[bytes], Struct]] = {
    "submit": lambda body: parse_submit(body).spec,
    "update": _updated_spec,
}
