"""Count the GPUs of a team's hosts by who holds them."""

from collections import Counter
from collections.abc import Iterable

from gpulayer.core.placement.cluster.capacity import NodeUsage
from gpulayer.model.scheduling.guests import team_of_host
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.units import MILLI


def gpus_milli_of(state: ClusterState, team: str, usages: Iterable[NodeUsage]) -> Counter[str]:
    """Return the amounts `total`, `in_use`, `lent` and `idle`. A GPU that is away or reserved is only in the first."""
    milli = Counter[str]()
    for usage in usages:
        if usage.node.id not in state.nodes or team_of_host(state, usage.node.name) != team:
            continue
        gpus = {device.uuid for device in usage.gpus}
        milli["total"] += len(gpus) * MILLI
        milli["idle"] += sum(usage.idle_milli[uuid] for uuid in gpus)
        for holder in usage.holders:
            is_member = state.jobs[holder.assignment.replica.job].owner in state.teams[team].members
            held = sum(part.milli for part in holder.assignment.devices if part.uuid in gpus)
            milli["in_use" if is_member else "lent"] += held
    return milli
