"""Answer what members ask of the leader about membership: to admit a joining host, and to renew a certificate."""

import structlog

from gpulayer.core.membership.joining import renewal_names
from gpulayer.core.orders.messages import (
    OrderStamp,
)
from gpulayer.model.errors import GpulayerError
from gpulayer.model.ids import NodeId
from gpulayer.node.leader.leader_callbacks import LeaderCallbacks, StartSoon
from gpulayer.node.membership.admission import Admission
from gpulayer.node.raft.raft_server import RaftServer
from gpulayer.runtime.pki import x509
from gpulayer.wire.peer.messages import (
    CertificateGiven,
    CertificateWanted,
    JoinForwardAnswered,
    JoinForwarded,
    JoinRejected,
)

log = structlog.get_logger()

# As many as one node forwards at a time. Admission validates only a few concurrently.
FORWARDED_MAX = 64
_BUSY = JoinRejected(
    code="no_leader", message=f"{FORWARDED_MAX} hosts are already joining", hint="the join is retried automatically"
)
_ALONE = JoinRejected(code="no_leader", message="this node is private and accepts no peers", hint="join another node")


class MemberRequests:
    def __init__(
        self, raft: RaftServer, callbacks: LeaderCallbacks, start_soon: StartSoon, admission: Admission | None
    ) -> None:
        """`admission` is None on a private node."""
        self._raft = raft
        self._callbacks = callbacks
        self._start_soon = start_soon
        self._admission = admission
        self._forwarded = 0
        """The number of forwarded join requests in progress."""

    def take_join(self, node: NodeId, frame: JoinForwarded) -> None:
        """Begin to answer a join request that `node` has received from a new host."""
        if self._forwarded >= FORWARDED_MAX:
            self._callbacks.send(node, JoinForwardAnswered(serial=frame.serial, answer=_BUSY))
        else:
            self._forwarded += 1
            self._start_soon(self._join, node, frame)

    async def _join(self, node: NodeId, frame: JoinForwarded) -> None:
        try:
            answer = _ALONE if self._admission is None else await self._admission.admit(frame.request, frame.observed)
        finally:
            self._forwarded -= 1
        self._callbacks.send(node, JoinForwardAnswered(serial=frame.serial, answer=answer))

    def certify(self, node: NodeId, wanted: CertificateWanted) -> None:
        """Issue a member's new certificate, without any name that belongs to another node."""
        state = self._raft.state.value
        if node not in state.nodes or state.authority is None:
            return
        try:
            names = renewal_names(state, node, x509.checked_names(wanted.names))
            pem = x509.issue(
                state.authority, node, state.cluster_id, wanted.public_key_pem, names, member_as_of=OrderStamp.of(state)
            )
        except GpulayerError as error:
            log.warning("certificate.refused", node=node, reason=error.message)
            return
        log.info("certificate.issued", node=node, names=names)
        self._callbacks.send(node, CertificateGiven(certificate_pem=pem))
