"""The additional rules for a specification that comes from a caller with the role `user`."""

from msgspec.structs import replace
from starlette.requests import Request

from gpulayer.api.http.caller import Caller
from gpulayer.api.http.request_context import PEER_REQUEST, caller_of_request, node_of
from gpulayer.api.transfers.bundle_copies import is_uploaded_by
from gpulayer.model.errors import PermissionDenied
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.jobs.declarations import OPTIONS
from gpulayer.model.jobs.job import JobSpec, Requirements
from gpulayer.model.state.cluster import ClusterState
from gpulayer.wire.api.job_spec import spec_to_json

# The gateway may run as root, and other programs assume that only root listens on a lower port.
UNPRIVILEGED_PORT_MIN = 1024
# A change of these replaces no process, and starts none. A health check may be a command.
_KEYS_WITHOUT_CODE = {each.json for each in OPTIONS.values() if each.in_place} - {"check"}


def for_user(spec: JobSpec, whose: Caller | Requirements) -> JobSpec:
    """Return the specification with the account of a caller or of a job. No request can set those fields itself."""
    needs = spec.requirements
    if (needs.user, needs.avoids_root) == (whose.user, whose.avoids_root):
        return spec
    return replace(spec, requirements=replace(needs, user=whose.user, avoids_root=whose.avoids_root))


def as_changed_by(caller: Caller, spec: JobSpec, before: JobSpec) -> JobSpec:
    """Return a changed specification with the job's account. What the role submit has made it run avoids root.

    No node may be root today, but one can join later.
    """
    if caller.avoids_root and before.requirements.user is None:
        old = spec_to_json(before)
        if any(value != old[key] for key, value in spec_to_json(spec).items() if key not in _KEYS_WITHOUT_CODE):
            return for_user(spec, caller)
    return for_user(spec, before.requirements)


def with_model_rights(spec: JobSpec, caller: Caller, owner: str, before: JobSpec | None = None) -> JobSpec:
    """Record whether `uses` has an admin's rights. An admin who acts for another owner does not lend them."""
    if not spec.uses and spec.backlog is None:
        return spec
    had_them = before is not None and before.may_use_unshared
    return replace(spec, may_use_unshared=caller.role == "admin" and (owner == caller.name or had_them))


def check_options(request: Request, spec: JobSpec, before: JobSpec | None = None) -> None:
    """Raise PermissionDenied if a user asks for more than their role allows. What an admin has set may stay."""
    if caller_of_request(request).user is None:
        return
    port = spec.expose_port
    if port is not None and port < UNPRIVILEGED_PORT_MIN and (before is None or before.expose_port != port):
        message = f"expose_port: the role user cannot relay the privileged port {port}"
        raise PermissionDenied(message, hint=f"use a port from {UNPRIVILEGED_PORT_MIN}", field="expose_port")
    if before is None and JobId(spec.name) in node_of(request).cluster.state.jobs:
        # Nobody could then tell which of the two jobs a command means.
        raise PermissionDenied(f"name: {spec.name} is the id of a job", hint="choose another --name", field="name")


async def check_bundle(request: Request, spec: JobSpec) -> None:
    """Raise PermissionDenied if a user names a bundle whose contents they have not shown to have."""
    node = node_of(request)
    user = caller_of_request(request).user
    digest = spec.bundle
    if user is None or digest is None or _has_used(node.cluster.state, user, digest):
        return
    entry = NodeId(request.scope["client"][0]) if PEER_REQUEST in request.scope else node.node_id
    if not await is_uploaded_by(node, digest, user, first=entry):
        message = f"bundle {digest[:12]} was not uploaded by {user}, and none of their jobs has it"
        raise PermissionDenied(message, hint="upload it with --bundle", field="bundle")


def _has_used(state: ClusterState, user: str, digest: str) -> bool:
    if any((each.spec.bundle, each.spec.requirements.user) == (digest, user) for each in state.schedules.values()):
        return True
    own = (job for job in state.jobs.values() if job.spec.requirements.user == user)
    return any(job.spec.bundle == digest or any(each.spec.bundle == digest for each in job.past) for job in own)
