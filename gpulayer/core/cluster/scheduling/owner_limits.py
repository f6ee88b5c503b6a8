"""Change the owners' limits, and hold new specifications to them. The planner enforces those on resources."""

from collections.abc import Mapping
from typing import Any

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Accepted, Applied, Rejected, event_of, rejected
from gpulayer.core.cluster.commands import SetOwnerLimits, SetQuota
from gpulayer.model import history
from gpulayer.model.access.owners import OWNER_PATTERN, QUOTAS_MAX
from gpulayer.model.jobs.declarations import OPTIONS
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.scheduling.owner_limits import EVERYONE, GPUS, LIFTED, LIMITS, command_to_set
from gpulayer.model.scheduling.quota import limits_set_for
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.units import MILLI

# Each option, and its limit.
_BOUNDED = {
    "priority": "max_priority",
    "timeout_seconds": "max_timeout_seconds",
    "stop_grace_seconds": "max_stop_grace_seconds",
    "pre_stop_timeout_seconds": "max_stop_grace_seconds",
    "disk_mib": "max_sandbox_mib",
}


def set_limits(state: ClusterState, command: SetOwnerLimits) -> Applied:
    owner = command.owner
    if owner != EVERYONE and not OWNER_PATTERN.fullmatch(owner):
        return rejected(state, "invalid_request", "limits need an owner's name")
    for key, value in command.changes.items():
        if key not in LIMITS or not (
            value is None or value == LIFTED or LIMITS[key].least <= value <= LIMITS[key].most
        ):
            return rejected(state, "invalid_request", f"the limit {key:.40} is unknown or out of range")
    after = _with_changes(state, owner, command.changes)
    if max(len(after.policy.limits), len(after.quotas)) > QUOTAS_MAX:
        return rejected(state, "refused", f"{QUOTAS_MAX} owners have limits, which is the most")
    own = limits_set_for(after, owner) if history.lists_gpus_among_limits(state) else after.policy.limits.get(owner, {})
    shown = ", ".join(f"{LIMITS[key].option} {LIMITS[key].shown(value)}" for key, value in sorted(own.items()))
    text = f"limits of {owner or 'everyone'} " + (f"set: {shown}" if own else "removed")
    return Applied(state=after, result=Accepted(), events=(event_of(state, "policy.set", text),))


def set_quota(state: ClusterState, command: SetQuota) -> Applied:
    """Set or remove one owner's GPU limit."""
    owner = command.owner
    milli = command.gpus_milli
    if not OWNER_PATTERN.fullmatch(owner) or (milli or 0) < 0:
        return rejected(state, "invalid_request", "a quota needs an owner's name and a number of GPUs")
    if milli is None and GPUS not in limits_set_for(state, owner):
        return rejected(state, "not_found", f"{owner} has no quota of their own", "see gpulayer policy show")
    after = _with_quota(_with_changes(state, owner, {GPUS: None}), owner, milli)
    if len(after.quotas) > QUOTAS_MAX:
        hint = "remove unused ones with gpulayer quota remove"
        return rejected(state, "refused", f"the cluster has {QUOTAS_MAX} quotas, which is the limit", hint)
    if milli is None:
        kind = "quota.removed"
        text = f"quota of {owner} removed"
    else:
        kind = "quota.set"
        text = f"quota of {owner} set to {milli / MILLI:.10g} GPU{'' if milli == MILLI else 's'}"
    return Applied(state=after, result=Accepted(), events=(event_of(state, kind, text, data=(("owner", owner),)),))


def _with_changes(state: ClusterState, owner: str, changes: Mapping[str, float | None]) -> ClusterState:
    """Store each limit where model/scheduling/quota.py expects it. None removes one."""
    if GPUS in changes and owner != EVERYONE:
        gpus = changes[GPUS]
        state = _with_quota(state, owner, None if gpus is None or gpus == LIFTED else round(gpus * MILLI))
        changes = {**changes, GPUS: LIFTED if gpus == LIFTED else None}
    merged = sorted({**state.policy.limits.get(owner, {}), **changes}.items())
    own = {key: value for key, value in merged if value is not None and not _is_implied(owner, key, value)}
    limits = {name: each for name, each in {**state.policy.limits, owner: own}.items() if each}
    return replace(state, policy=replace(state.policy, limits=limits))


def _with_quota(state: ClusterState, owner: str, milli: int | None) -> ClusterState:
    others = {name: each for name, each in state.quotas.items() if name != owner}
    return replace(state, quotas=others if milli is None else {**others, owner: milli})


def _is_implied(owner: str, key: str, value: float) -> bool:
    return owner == EVERYONE and value == LIFTED and not LIMITS[key].has_default


def within_limits(state: ClusterState, owner: str, spec: JobSpec, before: JobSpec | None = None) -> JobSpec | Rejected:
    """Lower the defaults that exceed the owner's limits, and reject other such values unless the job had them."""
    if not state.policy.limits:
        return spec
    lowered: dict[str, Any] = {}
    for name, key in _BOUNDED.items():
        option = OPTIONS[name]
        most = state.policy.limit(owner, key)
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
            hint = f"request less, or ask an administrator to run `{command_to_set(owner, key, value)}`"
            return Rejected(code="refused", message=message, hint=hint, field=option.json)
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
    command = command_to_set(owner, "max_queued_jobs", queued + 1)
    hint = f"wait, submit many tasks as one array, or ask an administrator to run `{command}`"
    return Rejected(code="refused", message=message, hint=hint)
