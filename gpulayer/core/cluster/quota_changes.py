"""Apply changes to GPU quotas. The planner enforces them."""

from __future__ import annotations

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Accepted, Applied, event_of, rejected
from gpulayer.core.cluster.commands import SetQuota
from gpulayer.model.cluster import ClusterState
from gpulayer.model.owners import OWNER_PATTERN, QUOTAS_MAX
from gpulayer.model.units import MILLI


def set_quota(state: ClusterState, command: SetQuota) -> Applied:
    owner, milli = command.owner, command.gpus_milli
    if not OWNER_PATTERN.fullmatch(owner) or (milli or 0) < 0:
        return rejected(state, "invalid_request", "a quota needs an owner's name and a number of GPUs")
    others = {name: each for name, each in state.quotas.items() if name != owner}
    if milli is None:
        if owner not in state.quotas:
            return rejected(state, "not_found", f"{owner} has no quota", "see gpulayer quota list")
        quotas, kind, text = others, "quota.removed", f"quota of {owner} removed"
    else:
        if len(others) >= QUOTAS_MAX:
            hint = "remove unused ones with gpulayer quota remove"
            return rejected(state, "refused", f"the cluster has {QUOTAS_MAX} quotas, which is the limit", hint)
        gpus = f"{milli / MILLI:.10g} GPU{'' if milli == MILLI else 's'}"
        quotas, kind, text = {**others, owner: milli}, "quota.set", f"quota of {owner} set to {gpus}"
    event = event_of(state, kind, text, data=(("owner", owner),))
    return Applied(state=replace(state, quotas=quotas), result=Accepted(), events=(event,))
