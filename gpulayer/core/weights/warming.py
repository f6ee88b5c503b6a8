"""Decide which weights are read into the page cache ahead of their engine, and how much of them. Pure."""

from typing import NamedTuple

from gpulayer.model.ids import NodeId
from gpulayer.model.shared_map import differences
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.trees.weights import Manifest, parse_reference

# This part of the memory is left for the engine itself, and for running jobs that grow.
RESERVE_PART = 0.1


class Memory(NamedTuple):
    """In bytes."""

    total: int
    free: int
    inactive_files: int
    """The part of the page cache that nothing has used lately. Running jobs keep their files in the other part."""
    limit: int
    """The total, or less if the daemon runs in a container. What it reads counts against that."""


def is_read_at_start(manifest: Manifest) -> bool:
    """Return whether a set may be a model. A data set is read little by little, and in an order of its own."""
    if manifest.reference.startswith("env://"):
        return False
    return bool(manifest.files) and not manifest.packs and not parse_reference(manifest.reference).is_data_set


def readable_bytes(memory: Memory) -> int:
    """Return how much can be read without displacing anything that is in use."""
    spare = memory.free + memory.inactive_files - RESERVE_PART * memory.total
    # The host's figures say nothing about a container, where the running jobs may need the other half.
    most = memory.limit // 2 if memory.limit < (1 - RESERVE_PART) * memory.total else memory.total
    return max(0, min(int(spare), most))


def newly_claimed(before: ClusterState, after: ClusterState) -> dict[NodeId, list[str]]:
    """Return, by node, the weights of the jobs for which room has begun to be freed there."""
    found: dict[NodeId, list[str]] = {}
    for old, new in differences(before.jobs, after.jobs):
        if new is not None and new.claims and new.spec.requirements.weights:
            known = {claim.node for claim in old.claims} if old is not None else set()
            for node in {claim.node for claim in new.claims} - known:
                found.setdefault(node, []).extend(new.spec.requirements.weights)
    return found
