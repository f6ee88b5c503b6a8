"""A real mesh, with scripted peers on real links."""

from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path

import pytest
import trio
import trio.testing

from gpulayer.core.gossip.messages import Alive
from gpulayer.core.orders.messages import OrdersConfirmed, OrderStamp
from gpulayer.model.access.trust import GossipKey, KeyRing
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.member import DUPLICATE, Run
from gpulayer.node.membership import network_warnings
from gpulayer.node.membership.mesh import Mesh
from gpulayer.runtime.drive import uptime
from gpulayer.runtime.net.frame_stream import FrameStream, LinkEnded
from gpulayer.runtime.net.peer_sockets import bind_peer_sockets
from gpulayer.runtime.pki import x509
from gpulayer.runtime.pki.keystore import TrustFiles
from gpulayer.runtime.storage.peer_cache import CachedPeer, PeerCache
from gpulayer.wire.peer.gossip import encode
from gpulayer.wire.peer.messages import (
    GossipFrame,
    JoinAccepted,
    JoinRejected,
    JoinRequest,
    KeyRingGiven,
    KeyRingWanted,
    PeerFrame,
    Use,
)
from tests.runtime.net.link_ends import CLUSTER, End, contexts_of, echo, end, wait_for
from tests.wording import pin

OWN, VOTER, OTHER = (NodeId(f"n-{number:016x}") for number in (1, 2, 3))
FIRST, SECOND = x509.new_gossip_key(b"1" * 32), x509.new_gossip_key(b"2" * 32)
RING = KeyRing(version=1, keys=(FIRST,))
NEWER = KeyRing(version=2, keys=(FIRST, SECOND), rotation="installing")
EARLIER, KNOWN, LATER = OrderStamp(1, 2, 9), OrderStamp(1, 3, 10), OrderStamp(1, 3, 11)
NO_SECRET = GossipKey(id=1, secret=b"")


async def _no_join(request: JoinRequest, observed: Address) -> JoinAccepted | JoinRejected:
    return JoinRejected(code="refused", message="not here")


@asynccontextmanager
async def running(
    directory: Path,
    *,
    voter: NodeId = VOTER,
    registry: tuple[NodeId, ...] = (OWN, VOTER, OTHER),
    uptime: Callable[[], float] = uptime,
    given_early: KeyRing = RING,
    is_led: bool = False,
) -> AsyncIterator[tuple[Mesh, Address]]:
    """Yield the mesh of OWN and its address. Its registry, if any, is as of KNOWN."""
    contexts_of(directory / OWN, OWN)

    def heard(run: Run, frame: PeerFrame) -> None:
        assert isinstance(frame, OrdersConfirmed), f"{run} said {frame}"

    async def bulk(run: Run, stream: FrameStream) -> None:
        await echo(run, stream)

    with bind_peer_sockets(["127.0.0.1"], 0) as sockets:
        mesh = Mesh(
            own=Run(node=OWN, epoch=1, run_id=5),
            name="one",
            cluster_id=CLUSTER,
            advertise="127.0.0.1",
            sockets=sockets,
            trust=TrustFiles(directory / OWN),
            ring=RING,
            cache=PeerCache(directory / "peers.json"),
            seeds=(),
            leader=voter,
            entropy=bytes(64),
            on_frame=heard,
            on_link=lambda node, is_up: None,
            on_member=lambda change: None,
            on_record=lambda node: None,
            on_change=lambda: None,
            on_join=_no_join,
            on_bulk=bulk,
            is_led=lambda: is_led,
            uptime=uptime,
        )
        if registry:
            mesh.set_registry(named(*registry), KNOWN)
        async with trio.open_nursery() as nursery:
            await nursery.start(mesh.listen)
            await mesh.clones.check_at_start()
            mesh.keys.set_ring(given_early)
            await nursery.start(mesh.run)
            yield mesh, Address("127.0.0.1", sockets.port)
            nursery.cancel_scope.cancel()


def named(*nodes: NodeId) -> dict[NodeId, str]:
    return {node: str(node) for node in nodes}


def stranger(directory: Path, member_as_of: OrderStamp) -> AbstractAsyncContextManager[End]:
    """Run OTHER with a certificate for this registry position."""
    return end(directory, OTHER, contexts=contexts_of(directory / OTHER, OTHER, member_as_of=member_as_of))


def tell(peer: End, at: Address, *frames: PeerFrame) -> None:
    for frame in frames:
        peer.links.send(OWN, (at,), frame)


def rings_of(peer: End) -> list[KeyRing]:
    return [frame.ring for _, frame in peer.frames if isinstance(frame, KeyRingGiven)]


async def test_a_newer_key_ring_is_used_kept_and_passed_on(tmp_path: Path) -> None:
    async with running(tmp_path) as (mesh, at), end(tmp_path, VOTER) as voter:
        tell(voter, at, KeyRingGiven(ring=NEWER), KeyRingWanted(have=1))
        await wait_for(lambda: rings_of(voter))
        assert rings_of(voter) == [NEWER]
        assert mesh.keys.ring == NEWER
        await wait_for(lambda: TrustFiles(tmp_path / OWN).read(OWN).key_ring == NEWER)


async def test_a_key_ring_that_is_given_while_the_daemon_starts_is_kept_too(tmp_path: Path) -> None:
    """A node that was offline during a rotation must remove the retired key from its disk."""
    async with running(tmp_path, given_early=NEWER):
        await wait_for(lambda: TrustFiles(tmp_path / OWN).read(OWN).key_ring == NEWER)


@pytest.mark.parametrize(
    "keys", [(), (NO_SECRET,), (GossipKey(id=7, secret=b"1" * 32),), (FIRST, SECOND) * 1000], ids=len
)
async def test_a_key_ring_that_seals_nothing_is_not_taken_and_hurts_nobody(
    tmp_path: Path, keys: tuple[GossipKey, ...]
) -> None:
    async with running(tmp_path) as (mesh, at), end(tmp_path, OTHER) as other:
        tell(other, at, KeyRingGiven(ring=KeyRing(version=9, keys=keys)), KeyRingWanted(have=0))
        await wait_for(lambda: rings_of(other))
        assert mesh.keys.ring == RING


async def test_who_is_led_takes_the_key_ring_of_its_leader_whatever_its_version_and_no_other(tmp_path: Path) -> None:
    async with (
        running(tmp_path, given_early=NEWER, is_led=True) as (mesh, at),
        end(tmp_path, VOTER) as leader,
        end(tmp_path, OTHER) as other,
    ):
        tell(leader, at, KeyRingGiven(ring=RING))
        await wait_for(lambda: mesh.keys.ring == RING)
        tell(other, at, KeyRingGiven(ring=NEWER), KeyRingWanted(have=0))
        await wait_for(lambda: rings_of(other))
        assert rings_of(other) == [RING]


async def test_who_has_the_log_takes_its_key_ring_from_nobody_else(tmp_path: Path) -> None:
    async with running(tmp_path, voter=OWN) as (mesh, at), end(tmp_path, OTHER) as other:
        tell(other, at, KeyRingGiven(ring=NEWER), KeyRingWanted(have=0))
        await wait_for(lambda: rings_of(other))
        assert mesh.keys.ring == RING


@pytest.mark.parametrize(("leader", "member_as_of"), [(VOTER, EARLIER), (VOTER, KNOWN), (OWN, EARLIER), (OWN, LATER)])
async def test_the_certificate_of_a_removed_node_opens_no_link(
    tmp_path: Path, leader: NodeId, member_as_of: OrderStamp
) -> None:
    """Nodes that restart or join after the removal must refuse the node and its keys too."""
    async with (
        running(tmp_path, voter=leader, registry=(OWN, VOTER)) as (mesh, at),
        stranger(tmp_path, member_as_of) as other,
    ):
        tell(other, at, KeyRingGiven(ring=NEWER))
        await wait_for(lambda: other.refusals)
        assert {refusal.code for refusal in other.refusals} == {"not_a_member"}
        assert (mesh.keys.ring, mesh.gossip.member(OTHER)) == (RING, None)


async def test_a_newcomer_that_a_later_registry_lacks_too_has_come_and_gone(tmp_path: Path) -> None:
    async with running(tmp_path, registry=(OWN, VOTER)) as (mesh, at), stranger(tmp_path, LATER) as other:
        tell(other, at, KeyRingWanted(have=0))
        await wait_for(lambda: mesh.gossip.member(OTHER))
        mesh.set_registry(named(OWN, VOTER), OrderStamp(1, 3, 12))
        with pytest.raises(LinkEnded) as caught:  # it gets no leave grace period either
            await other.links.open_stream(OWN, (at,))
        assert caught.value.code == "not_a_member"
        await wait_for(lambda: mesh.gossip.member(OTHER) is None and OTHER not in mesh.links.links)


async def test_who_has_no_registry_yet_gives_keys_only_to_whom_it_was_told_of(tmp_path: Path) -> None:
    """Between the join and the first assignments, a certificate alone must not count as a member's."""
    cache = PeerCache(tmp_path / "peers.json")
    cache.update([CachedPeer(id=VOTER, name="", addresses=(Address("127.0.0.1", 1),))])
    cache.write()
    async with (
        running(tmp_path, registry=()) as (_, at),
        stranger(tmp_path, EARLIER) as other,
        end(tmp_path, VOTER) as voter,
    ):
        tell(other, at, KeyRingWanted(have=0))
        await wait_for(lambda: other.ups)
        with trio.fail_after(60), pytest.raises(LinkEnded):
            await (await other.links.open_stream(OWN, (at,))).receive_frame()
        tell(voter, at, KeyRingWanted(have=0))
        await wait_for(lambda: rings_of(voter))
        assert rings_of(other) == []


async def test_who_has_other_keys_than_its_leader_asks_again_until_it_is_answered(tmp_path: Path) -> None:
    async with running(tmp_path, given_early=NEWER, is_led=True) as (_, at), end(tmp_path, VOTER) as leader:
        word = Alive(run=leader.run, incarnation=1, addresses=(leader.address,), key_ids=(FIRST.id,))
        confirmed = OrdersConfirmed(stamp=KNOWN)
        tell(leader, at, GossipFrame(payload=encode([word])), confirmed, confirmed)
        await wait_for(lambda: leader.frames.count((OWN, KeyRingWanted(have=0))) == 2)


async def test_a_new_leader_ends_the_link_that_a_stranger_had_opened_before(tmp_path: Path) -> None:
    async with running(tmp_path, registry=(OWN, VOTER)) as (mesh, at), stranger(tmp_path, LATER) as other:
        tell(other, at, KeyRingWanted(have=0))
        await wait_for(lambda: OTHER in mesh.links.links)
        mesh.follow(OWN)
        mesh.expel_non_members()
        await wait_for(lambda: OTHER not in mesh.links.links)


async def test_who_is_in_no_registry_gives_no_keys_and_gets_neither_keys_nor_answers(tmp_path: Path) -> None:
    """A node may learn of an admission later than the new node does, so it accepts gossip from it."""
    async with running(tmp_path, registry=(OWN, VOTER)) as (mesh, at), stranger(tmp_path, LATER) as other:
        tell(other, at, KeyRingGiven(ring=NEWER), KeyRingWanted(have=0))
        await wait_for(lambda: OTHER in mesh.links.links)
        stream = await other.links.open_stream(OWN, (at,))
        with trio.fail_after(60), pytest.raises(LinkEnded) as caught:
            await stream.receive_frame()
        assert caught.value.code == "not_a_member"
        assert (rings_of(other), mesh.keys.ring) == ([], RING)

        mesh.set_registry(named(OWN, VOTER, OTHER), LATER)
        tell(other, at, KeyRingWanted(have=0))
        await wait_for(lambda: rings_of(other))


@pytest.mark.parametrize(
    ("use", "member_as_of", "is_led"), [("raft", EARLIER, False), ("raft", LATER, True), ("bulk", LATER, False)]
)
async def test_a_stranger_is_heard_only_about_the_log_only_without_a_leader_and_only_if_it_is_a_newcomer(
    tmp_path: Path, use: Use, member_as_of: OrderStamp, is_led: bool
) -> None:
    async with (
        running(tmp_path, registry=(OWN, VOTER), is_led=is_led) as (_, at),
        stranger(tmp_path, member_as_of) as other,
    ):
        with trio.fail_after(60), pytest.raises(LinkEnded) as caught:
            await (await other.links.open_stream(OWN, (at,), use=use)).receive_frame()
        assert caught.value.code == "not_a_member"


async def test_whom_the_leader_has_proved_wrong_does_not_disown_this_node_again(tmp_path: Path) -> None:
    """The peer may lead the old cluster after a recovery. Believing it would advise the operator to leave."""
    async with (
        running(tmp_path) as (mesh, at),
        end(tmp_path, VOTER) as leader,
        end(tmp_path, OTHER, is_allowed=lambda node: False) as wrong,
    ):

        async def is_disowned_by_it() -> bool:
            with pytest.raises(LinkEnded):
                await mesh.links.open_stream(OTHER, (wrong.address,))
            return bool(mesh.removal_notice)

        assert await is_disowned_by_it()
        tell(leader, at, OrdersConfirmed(stamp=OrderStamp(1, 1, 1)))
        await wait_for(lambda: not mesh.removal_notice)
        assert not await is_disowned_by_it()
        mesh.follow(OTHER)
        assert await is_disowned_by_it()


async def test_what_gossip_warns_of_names_nodes_as_people_do(tmp_path: Path) -> None:
    async with running(tmp_path) as (mesh, at), end(tmp_path, OTHER) as other:
        mesh.set_registry({OWN: "n1", VOTER: "n2", OTHER: "n3"}, LATER)
        claims = [Alive(run=Run(VOTER, 1, run_id), incarnation=0, addresses=(at,)) for run_id in (1, 2)]
        tell(other, at, GossipFrame(payload=encode(claims)))
        await wait_for(lambda: mesh.warnings)
        (text,) = mesh.warnings
        assert f"n2 ({VOTER})" in text
        pin(text)


async def test_a_node_of_another_version_is_told_to_people_with_what_to_do(tmp_path: Path) -> None:
    async with running(tmp_path) as (mesh, at), end(tmp_path, OTHER, protocol=(7, 9)) as other:
        mesh.set_registry({OWN: "n1", OTHER: "n3"}, LATER)
        other.links.contact(at)
        await wait_for(lambda: mesh.warnings)
        (text,) = mesh.warnings
        assert f"n3 ({OTHER})" in text
        assert "upgrade" in text


async def test_a_node_whose_identity_is_used_elsewhere_says_what_is_to_be_done(tmp_path: Path) -> None:
    async with running(tmp_path) as (mesh, at), end(tmp_path, OWN) as copy, end(tmp_path, OTHER) as other:
        copy.links.contact(at)
        await wait_for(lambda: mesh.warnings and mesh.gossip.own.flags & DUPLICATE)
        assert OWN in mesh.warnings[0]
        assert "restart" in mesh.warnings[0]
        tell(other, at, KeyRingWanted(have=1))
        await wait_for(lambda: OTHER in mesh.links.links)
        async with end(tmp_path, OTHER, run=Run(OTHER, 1, 77)) as second:
            second.links.contact(at)
            await wait_for(lambda: len(mesh.warnings) > 1)
        assert "--abandon-state" in mesh.warnings[1]


async def test_who_has_been_away_since_before_this_start_is_called_as_it_was(tmp_path: Path) -> None:
    cache = PeerCache(tmp_path / "peers.json")
    cache.update([CachedPeer(id=OTHER, name="n7", addresses=(Address("127.0.0.1", 1),))])
    cache.write()
    async with running(tmp_path) as (mesh, _):
        assert (mesh.table().nodes[OTHER].name, mesh.table().nodes[OTHER].state) == ("n7", "silent")
        assert mesh.table().nodes[VOTER].name == VOTER


async def test_a_node_that_hears_nobody_says_how_others_are_found_at_new_addresses(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a move to another network, the nodes must say that the old addresses do not answer."""
    cache = PeerCache(tmp_path / "peers.json")
    cache.update([CachedPeer(id=VOTER, name="n2", addresses=(Address("127.0.0.1", 1),))])
    cache.write()
    async with running(tmp_path) as (mesh, _):
        assert mesh.warnings == ()
        monkeypatch.setattr(network_warnings, "ISOLATION_SECONDS", 0.3)
        await wait_for(lambda: any("--join ADDRESS" in text for text in mesh.warnings))


async def test_a_node_that_is_heard_and_cannot_be_connected_to_is_told_of_until_it_can(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node whose logs cannot be read must not look healthy because of its outgoing links."""
    monkeypatch.setattr(network_warnings, "UNREACHED_SECONDS", 0.0)
    async with running(tmp_path) as (mesh, at), end(tmp_path, OTHER) as other:
        opened = mesh.links.open_stream

        async def blocked(*_: object, **__: object) -> FrameStream:
            began = trio.current_time()
            word = Alive(run=other.run, incarnation=0, addresses=(other.address,))
            tell(other, at, GossipFrame(payload=encode([word])))
            await wait_for(lambda: (held := mesh.gossip.member(OTHER)) is not None and held.last_seen_at > began)
            raise LinkEnded("timeout", "no answer")

        tell(other, at, GossipFrame(payload=encode([Alive(run=other.run, incarnation=0, addresses=(other.address,))])))
        await wait_for(lambda: mesh.peers.addresses(OTHER))
        monkeypatch.setattr(mesh.links, "open_stream", blocked)
        with pytest.raises(LinkEnded):
            await mesh.open_stream(OTHER)
        assert any("firewall" in text for text in mesh.warnings)
        monkeypatch.setattr(mesh.links, "open_stream", opened)
        (await mesh.open_stream(OTHER)).close()
        assert not mesh.warnings


async def test_a_node_knows_that_its_host_has_slept(tmp_path: Path) -> None:
    ahead = 0.0
    async with running(tmp_path, uptime=lambda: uptime() + ahead) as (mesh, _):
        await trio.testing.wait_all_tasks_blocked()
        ahead = 3600.0
        mesh.follow(OTHER)  # any event wakes it
        await wait_for(lambda: any("3600.0 s" in line for _, line in mesh.gossip.history(OWN)))
