"""Limits on the work that other nodes can cause on the leader."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path

import trio

from gpulayer.core.cluster.commands import CreateCluster
from gpulayer.core.placement.plan import Planner
from gpulayer.model.history import OLDEST_LIVE_LEVEL
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.node_view import Table
from gpulayer.node.leader.leader_callbacks import LeaderCallbacks
from gpulayer.node.leader.leader_loop import LeaderLoop
from gpulayer.node.leader.member_requests import FORWARDED_MAX
from gpulayer.node.membership.admission import Admission
from gpulayer.wire.peer.messages import JoinForwardAnswered, JoinForwarded, JoinRejected, PeerFrame
from tests.node.voters import sole_voter
from tests.runtime.net.link_ends import join_request, wait_for

OWN, OTHER = NodeId("n-0000000000000001"), NodeId("n-0000000000000002")
HERE = Address("127.0.0.1", 50000)


@dataclass
class House:
    leading: LeaderLoop
    admission: Admission
    sent: list[PeerFrame] = field(default_factory=list)

    def answers(self) -> list[JoinForwardAnswered]:
        return [frame for frame in self.sent if isinstance(frame, JoinForwardAnswered)]


async def _not_there(node: NodeId) -> bool:
    await trio.lowlevel.checkpoint()
    return False


@asynccontextmanager
async def leading(path: Path) -> AsyncIterator[House]:
    sent: list[PeerFrame] = []
    callbacks = LeaderCallbacks(
        table=lambda: Table(seen_by=OWN, nodes={}, leader=OWN),
        closed_nodes=dict,
        leaving=tuple,
        distrusted=tuple,
        secret=lambda owner, name: None,
        send=lambda node, frame: sent.append(frame),
        broadcast=sent.append,
        answers=_not_there,
        keys_held=dict,
        member_views=dict,
        host_answers=_not_there,
        daemon_answers=_not_there,
        peer_tls=tuple,
        activity=dict,
        notice_details=_not_there,
        report_throttle=print,
        on_lending=tuple,
        on_hosts_changed=tuple,
    )
    async with sole_voter(path / "log.db", OWN) as voter:
        admission = Admission(
            voter=OWN,
            voter_name="n1",
            advertise="127.0.0.1",
            state=lambda: voter.state.value,
            propose=voter.propose,
            answers=_not_there,
            peers=tuple,
        )
        await voter.propose(CreateCluster(cluster_id="c-1", feature_level=OLDEST_LIVE_LEVEL))
        leads = LeaderLoop(voter, observed_seconds=1.0, admission=admission, planner=Planner(), callbacks=callbacks)
        async with trio.open_nursery() as nursery:
            await nursery.start(leads.run)
            yield House(leads, admission, sent)
            nursery.cancel_scope.cancel()


async def test_no_node_makes_the_leader_hold_more_requests_to_join_than_a_few(tmp_path: Path) -> None:
    async with leading(tmp_path) as house:
        for _ in range(house.admission.limiter.total_tokens):  # the admission in progress is slow
            await house.admission.limiter.acquire_on_behalf_of(object())
        for serial in range(FORWARDED_MAX + 3):
            assert house.leading.from_peer(OTHER, JoinForwarded(serial=serial, observed=HERE, request=join_request()))
        assert [answer.serial for answer in house.answers()] == [FORWARDED_MAX, FORWARDED_MAX + 1, FORWARDED_MAX + 2]
        refused = house.answers()[0].answer
        assert isinstance(refused, JoinRejected)
        assert refused.code == "no_leader", "it is tried again"

        house.admission.limiter.total_tokens *= 2
        await wait_for(lambda: len(house.answers()) == FORWARDED_MAX + 3)
        house.leading.from_peer(OTHER, JoinForwarded(serial=0, observed=HERE, request=join_request()))
        await wait_for(lambda: len(house.answers()) == FORWARDED_MAX + 4)
