"""Replace the cluster's CA in steps, so that any two nodes accept each other throughout.

    trusting: every node trusts both CAs, and has a certificate of the old one
    issuing:  every node gets a certificate of the new one
    retiring: every node stops trusting the old one

A step ends when every registered node has completed it. All progress is replicated, so a new leader continues.
"""

from collections.abc import Mapping

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Accepted, Applied, event_of, rejected
from gpulayer.core.cluster.commands import AdvanceAuthority, RotateAuthority
from gpulayer.core.cluster.nodes.feature_levels import members_of
from gpulayer.model.access.trust import Authority, CaRotation
from gpulayer.model.ids import NodeId
from gpulayer.model.state.cluster import ClusterState

type Held = Mapping[NodeId, tuple[tuple[str, ...], str]]
"""By node: the CAs that it trusts, and the one that has issued its certificate."""


def rotate(state: ClusterState, command: RotateAuthority) -> Applied:
    if (rotation := state.ca_rotation) is not None:
        changed = replace(rotation, finishes=rotation.finishes or command.finishes)
        return Applied(state=replace(state, ca_rotation=changed), result=Accepted())
    if state.authority is None:
        return rejected(state, "refused", "this node has no certificate authority", "start it with gpulayer up")
    rotation = CaRotation(step="trusting", other=command.authority, finishes=command.finishes)
    event = event_of(state, "ca.created", "a new certificate authority is being distributed")
    return Applied(state=replace(state, ca_rotation=rotation), result=Accepted(), events=(event,))


def has_removed_member(state: ClusterState) -> bool:
    """Return whether a removed node still receives the log, in which it would read a new key."""
    return bool(members_of(state) - state.nodes.keys())


def waiting_for(state: ClusterState, held: Held) -> list[NodeId]:
    """Return the nodes that have not completed the current step."""
    wanted = state.trusted_pems
    return [node for node in state.nodes if held.get(node) != (wanted, wanted[0])] if state.ca_rotation else []


def next_step(state: ClusterState, held: Held) -> AdvanceAuthority | None:
    if (rotation := state.ca_rotation) is None or not rotation.finishes or waiting_for(state, held):
        return None
    return AdvanceAuthority(step=rotation.step, trusted_pems=state.trusted_pems, nodes=frozenset(state.nodes))


def advance(state: ClusterState, command: AdvanceAuthority) -> Applied:
    rotation = state.ca_rotation
    old = state.authority
    is_current = rotation and (rotation.step, state.trusted_pems) == (command.step, command.trusted_pems)
    if rotation is None or old is None or not is_current or state.nodes.keys() - command.nodes:
        return rejected(state, "refused", "the rotation of the CA is not at that step")
    if rotation.step == "trusting":
        other = Authority(certificate_pem=old.certificate_pem, private_key_pem="")
        # A join token names the CA, so it could no longer be used.
        after = replace(
            state, authority=rotation.other, ca_rotation=replace(rotation, step="issuing", other=other), join_tokens={}
        )
        kind = "ca.used"
        text = "the new certificate authority issues the nodes' certificates; join tokens are revoked"
    elif rotation.step == "issuing":
        after = replace(state, ca_rotation=replace(rotation, step="retiring", other=None))
        kind = "ca.retiring"
        text = "every node has a certificate of the new certificate authority"
    else:
        after = replace(state, ca_rotation=None)
        kind = "ca.retired"
        text = "no node trusts the old certificate authority any more"
    return Applied(state=after, result=Accepted(), events=(event_of(state, kind, text),))
