"""Ask the leader for what gossip lacks: the reserved room, the hosts' teams, and the latest states of tasks."""

import msgspec

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.peer_calls import peer_call
from gpulayer.model.errors import GpulayerError
from gpulayer.model.nodes.record import TaskStates
from gpulayer.model.scheduling.reserved_rooms import ReservedRoom, reserved_rooms

# The response only adds to one that must come without a leader too.
LEADER_SECONDS_MAX = 0.25


class LeadersView(msgspec.Struct, frozen=True):
    rooms: tuple[ReservedRoom, ...] = ()
    tasks: tuple[TaskStates, ...] = ()
    teams: dict[str, str] = {}
    """By the name of the host."""


@peer_call("reserved", method="GET", seconds=LEADER_SECONDS_MAX)
async def leaders_view(node: NodeFacade, _: None) -> LeadersView:
    state = node.cluster.state
    teams = {name: host.team for name, host in state.team_hosts.items()}
    return LeadersView(tuple(reserved_rooms(state)), tuple(node.peers.tasks_ahead_of_gossip()), teams)


async def catch_up_with_leader(node: NodeFacade) -> LeadersView:
    """Bring the tasks in the node's table up to date, and return the rest. It is empty without a timely response."""
    table = node.peers.table()
    leader = None if table.leader is None else table.nodes.get(table.leader)
    if leader is None or leader.is_self or leader.state != "alive":
        return LeadersView()
    try:
        view = await leaders_view.on(node, leader.id, None)
    except GpulayerError:
        return LeadersView()
    for tasks in view.tasks:
        node.peers.take_tasks(tasks)
    return msgspec.structs.replace(view, tasks=())
