"""Explain why a node has no leader, and decide whether it serves without one. Pure."""

from collections.abc import Collection

from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.node_view import NodeView, Table
from gpulayer.model.reasons.reason import Reason

# A larger cluster has other hosts for the services, and is less likely to be down as a whole.
ALONE_NODES_MAX = 3
# The longer a node was away, the likelier it has missed a cancellation or a revocation.
ALONE_AGE_SECONDS_MAX = 86400.0
NAMES_MAX = 5
_UP = ("alive", "suspect")


def may_serve_alone(*, nodes: int, seconds_since_leader: float) -> bool:
    return nodes <= ALONE_NODES_MAX and 0 <= seconds_since_leader <= ALONE_AGE_SECONDS_MAX


def why_no_leader(
    table: Table, voters: Collection[NodeId], *, has_lost_log: bool, distrusted: Collection[NodeId] = ()
) -> Reason:
    """`voters` are those of this node's log, or none if it has no log."""
    others = [each for each in table.nodes.values() if not each.is_self and each.state != "left"]
    needed = [each for each in others if each.id in voters or not voters]
    down = [each for each in needed if each.state not in _UP]
    without_log = [each for each in needed if voters and each.facts is not None and not each.facts.is_voter]
    recover = f"run gpulayer cluster recover {'here' if voters else 'on a node that has the log'}"
    if switch_on := hosts_to_switch_on(down, len(voters)):
        cause = "; ".join(f"{each.name} was {each.reason}" for each in down)
        hint = f"{switch_on}; if that is no longer possible, {recover}"
    elif down:
        cause = f"it cannot reach {_names(down)}"
        hint = f"start the daemon there, and check the network; if that host is gone permanently, {recover}"
    elif has_lost_log:
        cause = "its own log was damaged or lost, or came from a disk snapshot"
        hint = recover
    elif without_log:
        cause = f"{_names(without_log)} no longer has the log"
        hint = recover
    elif voters and all(voter in distrusted for voter in voters):
        cause = f"the log of {_names(needed)} is outdated"
        hint = recover
    else:
        cause = f"{_names(needed) or 'its own log'} responds, but does not lead it"
        hint = "compare the hosts' clocks, and run gpulayer doctor there"
    return Reason(code="no_leader", text=f"this node has no leader, so no job can start: {cause}", hint=hint)


def hosts_to_switch_on(down: Collection[NodeView], voters: int) -> str:
    """Return the step that restores a quorum, if all voters that are down were shut down in good order."""
    missing = len(down) - (voters - 1) // 2
    if not voters or missing < 1 or not all(each.is_shut_down for each in down):
        return ""
    names = sorted(each.name for each in down)
    return f"switch on {' or '.join(names)}" if missing == 1 else f"switch on {missing} of {', '.join(names)}"


def clocks_disagree(names: Collection[str], today: str) -> Reason:
    others = ", ".join(sorted(names)[:NAMES_MAX])
    return Reason(
        code="certificate_expired",
        text=f"this node and {others} refuse each other for the dates of a certificate; the date here is {today}",
        hint="correct the clock that is wrong, such as with timedatectl set-ntp true; the cluster then heals by itself",
    )


def is_notifier(table: Table, with_log: Collection[NodeId]) -> bool:
    """Return whether this is the first node that is up and knows the destinations, so that only one notifies."""
    up = [each for each in table.nodes.values() if each.id in with_log and (each.is_self or each.state in _UP)]
    return bool(up) and min(up, key=lambda each: each.id).is_self


def _names(nodes: Collection[NodeView]) -> str:
    return ", ".join(sorted(each.name or each.id for each in nodes)[:NAMES_MAX])
