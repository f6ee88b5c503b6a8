"""List what a name already has, and so what a person gets who is given that name."""

from collections.abc import Mapping

from gpulayer.core.views.account_outlook import AccountFacts, some_names
from gpulayer.core.views.people import PersonView
from gpulayer.model.scheduling.quota import owners_with_limits
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.units import counted


def inheritance_of(
    state: ClusterState, name: str, view: PersonView | None, by_node: Mapping[str, AccountFacts]
) -> list[str]:
    """Return phrases such as `2 secrets`. There are none only for a name that neither the cluster nor a node knows."""
    found = [] if view is None else _in_cluster(state, name, view) or ["a record in the cluster"]
    if name in state.uids.by_user:
        found.append(f"the uid {state.uids.by_user[name]}")
    if nodes := [node for node, facts in by_node.items() if facts.is_name_taken]:
        found.append(f"a Unix account on {some_names(nodes)}")
    return found


def _in_cluster(state: ClusterState, name: str, view: PersonView) -> list[str]:
    live = sum(job.is_live for job in view.jobs)
    counts = {
        "login": len(view.logins),
        "key": len(view.keys),
        "live job": live,
        "ended job": len(view.jobs) - live,
        "schedule": sum(each.owner == name for each in state.schedules.values()),
        "secret": len(state.secrets.get(name, {})),
    }
    found = [counted(count, noun) for noun, count in counts.items() if count]
    if name in owners_with_limits(state):
        found.append("limits of its own")
    return found
