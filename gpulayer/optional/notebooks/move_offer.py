"""Find the node to which a waiting notebook could move, and say what would stay behind. Pure.

For example, alice has stopped her notebook on gpu1, and other jobs have since taken its GPUs. Her notebook waits for
gpu1, which has its files, although gpu2 is idle. This only makes an offer: `job move` checks and makes the move.
"""

from collections.abc import Collection
from typing import NamedTuple

from msgspec.structs import replace

from gpulayer.core.placement.cluster.allowed_nodes import refusal_by_options
from gpulayer.core.placement.fitting.fit import Choice, Free, fit, left_of, without_weights
from gpulayer.core.serving.notebook_packages import ENVIRONMENT, requirements_name
from gpulayer.model.ids import NodeId
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.nodes.node import Node
from gpulayer.model.state.cluster import ClusterState, Job


class MoveOffer(NamedTuple):
    node: str
    text: str


def offer_to_move(state: ClusterState, job: Job, open_nodes: Collection[NodeId]) -> MoveOffer | None:
    """`open_nodes` are those that respond and report no trouble."""
    if not _waits_for_its_node(job):
        return None
    directory = job.replicas[0].directory
    if directory is None or directory.node not in state.nodes or state.nodes[directory.node].lost_at_utc is not None:
        return None
    home = state.nodes[directory.node]
    if job.claims and not home.closed:
        return None  # its GPUs there are being freed
    free = _free_for(state, job)
    able = [node for node in state.nodes.values() if node.id in open_nodes and _fits(state, job, node, free[node.id])]
    if not able or any(node.id == home.id for node in able):
        return None
    target = min(able, key=lambda node: (-sum(free[node.id].gpu_milli.values()), node.name))
    text = (
        f"{job.name} waits for {home.name}, which has its files, but could start on {target.name} now. "
        f"A move copies its working directory. Your installed packages, other virtual environments and $HOME stay on "
        f"{home.name}; if you have packages, {requirements_name(directory.attempt)} will list them for %pip install -r."
    )
    if job.replicas[0].assignment is not None:
        text += " Its kernels end."
    return MoveOffer(target.name, text)


def notes_on_packages(job: Job) -> list[str]:
    """Tell the owner of a notebook that has just moved, or was loaded, how she gets her packages back."""
    replica = job.replicas[0] if job.replicas else None
    if replica is None or replica.assignment is None or ENVIRONMENT not in replica.assignment.uncopied_files:
        return []
    has_moved = bool(replica.left) and replica.left[-1].node != replica.assignment.node
    # Only a move writes the list.
    packages = f"-r {requirements_name(replica.left[-1].attempt)}" if has_moved else "NAME"
    return [f"{job.name} has its files, but not your packages. If you had any, run %pip install {packages} in a cell"]


def _waits_for_its_node(job: Job) -> bool:
    """Return whether it waits to start, or runs and waits for other GPUs."""
    if job.is_parked or job.stopping is not None or not job.replicas:
        return False
    replica = job.replicas[0]
    if replica.next_start is not None:
        return False  # it already moves, or gets other files
    running = replica.assignment
    return running is None or job.spec_of(running.revision).requirements != job.spec.requirements


def _free_for(state: ClusterState, job: Job) -> dict[NodeId, Free]:
    """Return what other jobs leave on each node. GPUs that are kept for a waiting job are not free either."""
    held: dict[NodeId, list[Assignment]] = {id: [] for id in state.nodes}
    for instance in state.instances():
        if instance.node in held and instance.replica.job != job.id:
            held[instance.node].append(instance)
    kept = set[tuple[NodeId, str]]()
    for other in state.live_jobs():
        rooms = () if other.reservation is None else other.reservation.rooms
        for room in (*other.claims, *rooms) if other.id != job.id else ():
            kept.update((room.node, share.uuid) for share in room.devices)

    found = {}
    for id, node in state.nodes.items():
        free = left_of(node, held[id])
        gpu_milli = {uuid: 0 if (id, uuid) in kept else milli for uuid, milli in free.gpu_milli.items()}
        found[id] = replace(free, gpu_milli=gpu_milli)
    return found


def _fits(state: ClusterState, job: Job, node: Node, free: Free) -> bool:
    if node.closed or node.lost_at_utc is not None:
        return False
    if refusal_by_options(state, job.spec, job.owner, node) is not None:
        return False
    # The node installs JupyterLab when the notebook needs it.
    return isinstance(fit(without_weights(job.spec).requirements, node, free), Choice)
