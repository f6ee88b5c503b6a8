"""Change the owners' limits, and hold new specifications to them. The planner enforces those on CPUs and memory."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Accepted, Applied, Rejected, event_of, rejected
from gpulayer.core.cluster.commands import SetOwnerLimits
from gpulayer.model.cluster import ClusterState
from gpulayer.model.job import OPTIONS, JobSpec
from gpulayer.model.owner_limits import EVERYONE, LIFTED, LIMITS
from gpulayer.model.owners import OWNER_PATTERN, QUOTAS_MAX

# Each option, and its limit.
_BOUNDED = {
    "priority": "max_priority",
    "timeout_seconds": "max_timeout_seconds",
    "stop_grace_seconds": "max_stop_grace_seconds",
    "pre_stop_timeout_seconds": "max_stop_grace_seconds",
    "disk_mib": "max_sandbox_mib",
}
_HINT = "gpulayer policy show lists the limits, which an administrator can change"


def set_limits(state: ClusterState, command: SetOwnerLimits) -> Applied:
    owner, old = command.owner, state.policy.limits
    if owner != EVERYONE and not OWNER_PATTERN.fullmatch(owner):
        return rejected(state, "invalid_request", "limits need an owner's name")
    for key, value in command.changes.items():
        if key not in LIMITS or not (
            value is None or value == LIFTED or LIMITS[key].least <= value <= LIMITS[key].most
        ):
            return rejected(state, "invalid_request", f"the limit {key:.40} is unknown or out of range")
    merged = sorted({**old.get(owner, {}), **command.changes}.items())
    own = {key: value for key, value in merged if value is not None and not _is_implied(owner, key, value)}
    limits = {name: each for name, each in {**old, owner: own}.items() if each}
    if len(limits) > QUOTAS_MAX:
        return rejected(state, "refused", f"{QUOTAS_MAX} owners have limits, which is the most")
    shown = ", ".join(f"{LIMITS[key].option} {LIMITS[key].shown(value)}" for key, value in own.items())
    text = f"limits of {owner or 'everyone'} " + (f"set: {shown}" if own else "removed")
    after = replace(state, policy=replace(state.policy, limits=limits))
    return Applied(state=after, result=Accepted(), events=(event_of(state, "policy.set", text),))


def _is_implied(owner: str, key: str, value: float) -> bool:
    return owner == EVERYONE and value == LIFTED and not LIMITS[key].has_default


def within_limits(state: ClusterState, owner: str, spec: JobSpec, before: JobSpec | None = None) -> JobSpec | Rejected:
    """Lower the defaults that exceed the owner's limits, and reject other such values unless the job had them."""
    if not state.policy.limits:
        return spec
    lowered: dict[str, Any] = {}
    for name, key in _BOUNDED.items():
        option, most = OPTIONS[name], state.policy.limit(owner, key)
        value = option.value_in(spec)
        if most is None or (value is not None and value <= most):
            continue
        if before is not None and value == option.value_in(before):
            continue
        if (name == "timeout_seconds" and spec.kind == "service") or (
            name.startswith("pre_stop") and not spec.pre_stop
        ):
            continue
        if value != option.default:
            shown = LIMITS[key].shown
            message = f"{option.cli}: {shown(value)} exceeds the limit of {shown(most)} for {owner or 'this job'}"
            return Rejected(code="refused", message=message, hint=_HINT)
        lowered[name] = int(most) if option.kind == "count" else most
    return replace(spec, **lowered) if lowered else spec


def obstacle_to_queue(state: ClusterState, owner: str) -> Rejected | None:
    """Return why an owner cannot submit another job. Every job begins in the queue."""
    if (most := state.policy.limit(owner, "max_queued_jobs")) is None:
        return None
    queued = sum(job.owner == owner and not job.is_active and job.size > 0 for job in state.live_jobs())
    if queued < most:
        return None
    message = f"the limit of queued jobs for {owner} is {most:.0f}, and {queued} are queued"
    return Rejected(code="refused", message=message, hint=f"wait, or submit many tasks as one array; {_HINT}")
