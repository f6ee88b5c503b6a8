"""Plan a model for the hosts that its owner may use, and name the team whose host would serve it better. Pure.

For example, vision owns the only H100, and bob is not a member. His model of 30 GiB is split over the two smaller GPUs
of a common host. One of 60 GiB is refused, with the advice to add --preemptible.
"""

from contextlib import suppress

from gpulayer.core.placement.explaining.refusal import OwnedByTeam
from gpulayer.core.placement.explaining.waiting_reason import team_hint
from gpulayer.core.serving.choice import CPU_FALLBACK_BYTES_MAX
from gpulayer.core.serving.plan import ModelOrder, ModelPlan, plan_for
from gpulayer.model.errors import Refused
from gpulayer.model.scheduling.guests import kept_hosts_of, other_teams_hosts, team_of_host
from gpulayer.model.state.cluster import ClusterState


def plan_for_owner(state: ClusterState, owner: str, order: ModelOrder, *, may_wait: bool) -> ModelPlan:
    """With `may_wait`, a model that needs another team's host is planned for it instead of refused, and so waits."""
    nodes = list(state.nodes.values())
    kept = () if order.earlier is None else kept_hosts_of(state, order.earlier, owner)
    barred = [] if order.given.preemptible else other_teams_hosts(state, owner, kept)
    if not barred:
        return plan_for(order, nodes)

    allowed = [node for node in nodes if node.name not in barred]
    own = None
    with suppress(Refused):
        own = plan_for(order, allowed)
    if own is not None and own.size.gpus_milli:
        return own
    try:
        anywhere = plan_for(order, nodes)
    except Refused:
        # No team is to blame. The refusal describes the hardware that the owner may use, if there is any.
        if any(order.given.node in (None, node.name) for node in allowed):
            return own or plan_for(order, allowed)
        raise
    if own is not None and not anywhere.size.gpus_milli:
        return own

    host = anywhere.node if anywhere.node in barred else barred[0]
    team = team_of_host(state, host)
    hint = team_hint([OwnedByTeam(node=host, team=team, may_borrow=not order.given.stateful)])
    if own is not None and order.model.facts.weight_bytes <= CPU_FALLBACK_BYTES_MAX:
        note = f"it runs on a CPU, because the team {team} owns the GPUs of {host}; {hint}"
        return own._replace(notes=[*own.notes, note])
    if may_wait:
        return anywhere
    if own is not None:
        hint += "; or run it slowly with --gpus 0"
    raise Refused(
        f"{anywhere.model} needs a host such as {host}, which the team {team} owns", hint=hint, code="never_fits"
    )
