"""List, set and remove the owners' GPU quotas."""

from collections import Counter
from typing import Annotated, TypeAlias

from msgspec import Meta, Struct
from starlette.requests import Request
from starlette.responses import Response

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.operations import Content, operation
from gpulayer.api.http.request_context import node_of
from gpulayer.core.cluster.commands import SetQuota
from gpulayer.model.access.owners import OWNER_PATTERN, QUOTA_GPUS_MAX
from gpulayer.model.errors import NotFound
from gpulayer.model.scheduling.owner_limits import EVERYONE, GPUS
from gpulayer.model.scheduling.policy import UNITS_PER_MILLI
from gpulayer.model.scheduling.quota import held_by_owner, limits_of, limits_set_for, owners_with_limits
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.units import MILLI, share
from gpulayer.wire.api.fields import shown
from gpulayer.wire.api.request_structs import hint
from gpulayer.wire.api.responses.access import QuotaJson, QuotasJson

Gpus: TypeAlias = Annotated[float, Meta(ge=0, le=QUOTA_GPUS_MAX)]


class QuotaRequestBody(Struct, frozen=True):
    max_gpus: Annotated[Gpus, hint("use a number of GPUs, such as 4 or 0.5")]


def quota_of(state: ClusterState, owner: str) -> float | None:
    """Return the GPU limit that applies to an owner: their own, or that of everyone."""
    milli = limits_of(state, owner).get("gpus_milli")
    return None if milli is None else share(milli)


@operation("GET", "/v1/quotas", role="read", users="all")
async def quotas(request: Request) -> QuotasJson:
    """List the owners who have a quota, hold GPUs, or have held some lately."""
    node = node_of(request)
    state = node.cluster.state
    held = held_by_owner(node.cluster.state)
    with_own = {owner for owner in owners_with_limits(state) if GPUS in limits_set_for(state, owner)}
    found = (_document(node, owner, held) for owner in sorted({*with_own, *+held, *state.past_use} - {EVERYONE}))
    return {"quotas": [each for each in found if each["owner"] in with_own or each["held_gpus"] or each["past_gpus"]]}


@operation("POST", "/v1/quotas/{owner}", role="admin", errors=(404, 409, 507))
async def set_quota(request: Request, body: QuotaRequestBody) -> QuotaJson:
    """Limit the GPUs that an owner's jobs hold together. Further work waits, and nothing that runs is stopped."""
    node = node_of(request)
    owner = _owner(request)
    await node.cluster.propose(SetQuota(owner=owner, gpus_milli=round(body.max_gpus * MILLI)))
    return _document(node, owner, held_by_owner(node.cluster.state))


@operation("DELETE", "/v1/quotas/{owner}", role="admin", responses={204: Content()}, errors=(404, 409, 507))
async def remove_quota(request: Request) -> Response:
    """Remove an owner's own quota. The GPU limit of everyone then applies, if there is one."""
    await node_of(request).cluster.propose(SetQuota(owner=_owner(request), gpus_milli=None))
    return Response(status_code=204)


def _owner(request: Request) -> str:
    owner: str = request.path_params["owner"]
    if not OWNER_PATTERN.fullmatch(owner):
        raise NotFound(f"{shown(owner)} cannot be an owner", hint="use the name of a user, such as alice")
    return owner


def _document(node: NodeFacade, owner: str, held: Counter[str]) -> QuotaJson:
    state = node.cluster.state
    node.planner.index.follow(state)
    past = round(node.planner.index.past_use(owner, node.cluster.time_utc()) / UNITS_PER_MILLI / MILLI, 3)
    return {"owner": owner, "max_gpus": quota_of(state, owner), "held_gpus": share(held[owner]), "past_gpus": past}
