"""Show and change the cluster's policy."""

from typing import Annotated, TypeAlias

from msgspec import Meta, Struct
from starlette.requests import Request

from gpulayer.api.http.operations import operation
from gpulayer.api.http.request_context import node_of
from gpulayer.core.cluster.commands import SetPolicy
from gpulayer.model.policy import ClusterPolicy
from gpulayer.model.units import DURATION_MAX
from gpulayer.wire.api.responses.access import PolicyJson
from gpulayer.wire.api.schema import doc

_Seconds: TypeAlias = Annotated[float, Meta(ge=0, le=DURATION_MAX)]


class PolicyBody(Struct, frozen=True):
    half_life_seconds: Annotated[_Seconds | None, doc("After this long, past GPU time counts half. 0: not at all.")] = (
        None
    )
    idle_timeout_seconds: Annotated[_Seconds | None, doc("The default idle timeout of jobs. 0: none.")] = None


@operation("GET", "/v1/policy", role="read", users="all")
async def policy(request: Request) -> PolicyJson:
    """Return the cluster's policy."""
    return _document(node_of(request).cluster.state.policy)


@operation("POST", "/v1/policy", role="admin", errors=(409, 507))
async def set_policy(request: Request, body: PolicyBody) -> PolicyJson:
    """Change the settings that are given. They also apply to the jobs that are running."""
    cluster = node_of(request).cluster
    if body != PolicyBody():
        change = SetPolicy(half_life_seconds=body.half_life_seconds, idle_timeout_seconds=body.idle_timeout_seconds)
        await cluster.propose(change)
    return _document(cluster.state.policy)


def _document(found: ClusterPolicy) -> PolicyJson:
    return {"half_life_seconds": found.half_life_seconds, "idle_timeout_seconds": found.idle_timeout_seconds}
