"""Have the nodes keep an ended job's checkpoints for a job that resumes it, and find out which are gone."""

from collections import defaultdict

import trio
from msgspec import Struct

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.peer_calls import peer_call
from gpulayer.core.cluster.checkpoints.resumption import places_of
from gpulayer.model import ranges
from gpulayer.model.errors import Refused
from gpulayer.model.ids import NodeId, ReplicaId
from gpulayer.model.reasons.checkpoints import CHECKPOINT_LOST, CHECKPOINT_UNAVAILABLE
from gpulayer.model.state.cluster import Job
from gpulayer.runtime.checkpoints.store import CheckpointStore, parsed_name, stored_name

RESPONSE_SECONDS_MAX = 10.0
REPLICAS_NAMED_MAX = 5


class Retain(Struct, frozen=True):
    path: str
    names: tuple[str, ...]


@peer_call("checkpoints/retain", seconds=RESPONSE_SECONDS_MAX)
async def _retain(node: NodeFacade, asked: Retain) -> list[str]:
    """Keep some of this node's checkpoints, and list those that it has."""
    store = CheckpointStore(node.replicas.supervisor.sandboxes.root.parent)

    def retain() -> list[str]:
        return [str(name) for name in map(parsed_name, asked.names) if name and store.retain(name, asked.path)]

    try:
        return await trio.to_thread.run_sync(retain, abandon_on_cancel=True)
    except OSError as error:
        raise Refused(f"{node.node_name} cannot keep the checkpoint: {error.strerror}", hint="check its disk") from None


async def retain_checkpoints(node: NodeFacade, job: Job) -> ranges.Ranges:
    """Return the replicas whose copy is gone. Raises Refused if no node confirms the checkpoint of some replica."""
    places = {
        index: [(each.node, str(stored_name(ReplicaId(job.id, index), each))) for each in found]
        for index, found in places_of(job).items()
    }
    names: dict[NodeId, list[str]] = defaultdict(list)
    for found in places.values():
        for holder, name in found:
            names[holder].append(name)
    kept, silent = await _ask_holders(node, job.spec.checkpoint or "", names)

    missing = [index for index, found in places.items() if kept.isdisjoint(found)]
    if missing:
        listed = ", ".join(f"{job.name}.{index}" for index in missing[:REPLICAS_NAMED_MAX])
        listed += f" and {len(missing) - REPLICAS_NAMED_MAX} more" if len(missing) > REPLICAS_NAMED_MAX else ""
        if down := sorted({silent[holder] for index in missing for holder, _ in places[index] if holder in silent}):
            hint = "bring the node back, or omit --resume to start from the beginning"
            raise Refused(
                f"cannot get the checkpoint of {listed}: {down[0]}", hint=hint, code=CHECKPOINT_UNAVAILABLE.code
            )
        hint = "omit --resume to start from the beginning; gpulayer job keep protects a job's files"
        raise Refused(
            f"the checkpoint of {listed} is gone: its files have been removed", hint=hint, code=CHECKPOINT_LOST.code
        )
    copies = {index: found[1] for index, found in places.items() if len(found) > 1}
    return ranges.of(index for index, copy in copies.items() if copy not in kept and copy[0] not in silent)


async def _ask_holders(
    node: NodeFacade, path: str, names: dict[NodeId, list[str]]
) -> tuple[set[tuple[NodeId, str]], dict[NodeId, str]]:
    """Return the checkpoints that the nodes have, and the problem of each member that could not say."""
    members = node.cluster.state.nodes
    questions = {holder: Retain(path, tuple(names[holder])) for holder in names.keys() & members.keys()}
    answers = await _retain.on_each(node, questions, within_seconds=RESPONSE_SECONDS_MAX)
    kept = {(holder, name) for holder, found in answers.found.items() for name in found}
    silent = {
        holder: error.message if isinstance(error, Refused) else f"{members[holder].name} does not respond"
        for holder, error in answers.errors.items()
    }
    return kept, silent
