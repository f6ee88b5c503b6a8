"""Decide when a gossip key rotation starts and advances. credentials.py applies the steps.

    (one key) --InstallKey--> installing --UseKey--> using --RetireKey--> (one key)

An administrator starts a rotation, or the leader does because a key is exposed: a removed host knew it. Rotations
repeat until no key is exposed. All progress is in the replicated state, so a new leader continues where the last one
stopped.
"""

from collections.abc import Callable, Mapping

from msgspec.structs import replace

from gpulayer.core.cluster.commands import InstallKey, RetireKey, UseKey
from gpulayer.core.cluster.nodes.feature_levels import members_of
from gpulayer.model import history
from gpulayer.model.access.trust import LEAVE_GRACE_SECONDS, GossipKey
from gpulayer.model.ids import NodeId
from gpulayer.model.state.cluster import ClusterState

# A replaced key that is not exposed still decrypts for a day, for nodes that are offline.
OLD_KEY_SECONDS = 24 * 3600.0
# By then, a leaving host has said goodbye under the old key, and the members have closed its connections.
AFTER_REMOVAL_SECONDS = LEAVE_GRACE_SECONDS + 2.0
# How long a live node that does not follow can delay each step while a key is exposed.
STRAGGLER_SECONDS = 120.0


def with_exposed_keys(state: ClusterState) -> ClusterState:
    """Mark every key as exposed, because the current entry removes a node."""
    ring = state.key_ring
    if not ring.keys or not history.marks_exposed_keys(state):
        return state
    exposed = replace(
        ring,
        version=ring.version + 1,
        changed_at_utc=state.time_utc,
        exposed=tuple(sorted(key.id for key in ring.keys)),
        last_removal=(state.generation, state.term, state.index),
    )
    return replace(state, key_ring=exposed)


def reaches_removed_node(state: ClusterState) -> bool:
    """Return whether a removed node is still in the Raft configuration, and could read a new key in the log."""
    return bool(state.key_ring.exposed) and bool(members_of(state) - state.nodes.keys())


def next_step(
    state: ClusterState, held: Mapping[NodeId, tuple[int, ...]], now_utc: float, new_key: Callable[[], GossipKey]
) -> InstallKey | UseKey | RetireKey | None:
    """Return the command that is due. `held` has the key ids of each live node, with the encrypting one first."""
    ring = state.key_ring
    waited = now_utc - ring.changed_at_utc
    if len(ring.exposed) == len(ring.keys) and waited < AFTER_REMOVAL_SECONDS:
        return None
    if not ring.rotation:
        return InstallKey(key=new_key()) if ring.exposed and not reaches_removed_node(state) else None
    members = [keys for node, keys in held.items() if node in state.nodes]
    is_overdue = waited >= (STRAGGLER_SECONDS if ring.exposed else OLD_KEY_SECONDS)
    first = ring.keys[0].id
    last = ring.keys[-1].id
    if ring.rotation == "installing":
        is_due = all(last in keys for keys in members) or (ring.exposed and is_overdue)
        return UseKey(key_id=last) if is_due else None
    is_due = is_overdue or (ring.exposed and all(keys[:1] == (first,) for keys in members))
    return RetireKey(key_id=last) if is_due else None
