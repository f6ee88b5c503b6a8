"""Ask the leader for what gossip lacks: the reserved room, the hosts' teams, and the latest states of tasks."""

import msgspec
import trio

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.to_leader import ask_node
from gpulayer.model.errors import GpulayerError
from gpulayer.model.nodes.record import TaskStates
from gpulayer.model.scheduling.reserved_rooms import ReservedRoom
from gpulayer.wire.peer.messages import RequestHead

RESERVED_PATH = "/v1/local/reserved"
# The response only adds to one that must come without a leader too.
LEADER_SECONDS_MAX = 0.25


class LeadersView(msgspec.Struct, frozen=True):
    rooms: tuple[ReservedRoom, ...] = ()
    tasks: tuple[TaskStates, ...] = ()
    teams: dict[str, str] = {}
    """By the name of the host."""


async def catch_up_with_leader(node: NodeFacade) -> LeadersView:
    """Bring the tasks in the node's table up to date, and return the rest. It is empty without a timely response."""
    table = node.peers.table()
    leader = None if table.leader is None else table.nodes.get(table.leader)
    if leader is None or leader.is_self or leader.state != "alive":
        return LeadersView()
    head = RequestHead(method="GET", path=RESERVED_PATH, query="", headers=(), role="node", body=b"")
    try:
        with trio.fail_after(LEADER_SECONDS_MAX):
            view = msgspec.json.decode(await ask_node(node.peers, leader.id, head), type=LeadersView)
    except trio.TooSlowError, GpulayerError, msgspec.DecodeError:
        return LeadersView()
    for tasks in view.tasks:
        node.peers.take_tasks(tasks)
    return msgspec.structs.replace(view, tasks=())
