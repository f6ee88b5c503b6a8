"""Test the Raft transport: admission, delivery, and detection of a dead daemon."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import trio

from gpulayer.core.consensus.messages import Message, PreVoteAsked
from gpulayer.core.consensus.rollback_guard import DiskHeld
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.member import Run
from gpulayer.runtime.net.frame_stream import FrameStream
from gpulayer.runtime.net.raft_links import OUTBOX_MAX, RaftLinkCallbacks, RaftLinks
from gpulayer.wire.peer.messages import SnapshotOffer
from tests.runtime.net.link_ends import End, end, wait_for

N1, N2 = NodeId("n1"), NodeId("n2")
DISK = DiskHeld(epoch=1, generation=1, term=1, last_index=5)


@dataclass
class Member:
    """Records the callbacks of one Raft member's links."""

    name: NodeId
    disk: DiskHeld = DISK
    objects: str = ""
    """Its reason for rejecting every peer's disk."""
    end: End = field(init=False)
    links: RaftLinks = field(init=False)
    others: dict[NodeId, Member] = field(default_factory=dict)
    heard: list[Message] = field(default_factory=list)
    refused: list[NodeId] = field(default_factory=list)
    judged: list[str] = field(default_factory=list)
    snapshots: list[bytes] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.links = RaftLinks(
            RaftLinkCallbacks(
                open_stream=self._open,
                disk=lambda: self.disk,
                objection=lambda run, disk: self.objects,
                heard=lambda run, message: self.heard.append(message),
                refused=self.refused.append,
                judged=lambda node, objection: self.judged.append(objection),
                snapshot=self._take,
            )
        )

    async def _open(self, node: NodeId) -> FrameStream:
        return await self.end.links.open_stream(node, (self.others[node].end.address,), use="raft")

    async def _take(self, run: Run, told: SnapshotOffer, blob: bytes) -> bool:
        await trio.lowlevel.checkpoint()
        self.snapshots.append(blob)
        return True


def asked(ballot: int) -> PreVoteAsked:
    return PreVoteAsked(term=1, ballot=ballot, last_index=1, last_term=1)


@asynccontextmanager
async def pair(directory: Path, first: Member | None = None) -> AsyncIterator[tuple[Member, Member]]:
    one, two = first or Member(N1), Member(N2)
    async with (
        end(directory, N1, on_bulk=one.links.serve) as one.end,
        end(directory, N2, on_bulk=two.links.serve) as two.end,
        trio.open_nursery() as nursery,
    ):
        one.others, two.others = {N2: two}, {N1: one}
        for member in (one, two):
            await nursery.start(member.links.run)
        yield one, two
        nursery.cancel_scope.cancel()


async def test_what_is_said_arrives_in_its_order_and_both_have_looked_at_each_other(tmp_path: Path) -> None:
    async with pair(tmp_path) as (one, two):
        for ballot in range(100):
            one.links.send(N2, asked(ballot))
        await wait_for(lambda: len(two.heard) == 100)
        assert two.heard == [asked(ballot) for ballot in range(100)]
        assert one.judged == [""]


async def test_who_holds_less_than_it_has_promised_is_not_heard_and_is_told_why(tmp_path: Path) -> None:
    async with pair(tmp_path) as (one, two):
        two.objects = "its disk is set back"
        one.links.send(N2, asked(1))
        await wait_for(lambda: one.judged == ["its disk is set back"])
        await trio.sleep(0.2)
        assert two.heard == []


async def test_nothing_is_said_to_one_whose_disk_is_not_believed(tmp_path: Path) -> None:
    async with pair(tmp_path, Member(N1, objects="its disk is set back")) as (one, two):
        one.links.send(N2, asked(1))
        await wait_for(lambda: one.judged == [""])
        await trio.sleep(0.2)
        assert two.heard == []


async def test_a_daemon_that_is_gone_is_told_at_once_and_its_next_run_is_spoken_to(tmp_path: Path) -> None:
    async with pair(tmp_path) as (one, two):
        one.links.keep({N2})
        one.links.send(N2, asked(1))
        await wait_for(lambda: two.heard)
        port = two.end.address.port
        two.end.scope.cancel()
        await wait_for(lambda: one.refused)
        async with end(tmp_path, N2, port=port, on_bulk=two.links.serve) as two.end:
            heard = len(two.heard)

            def hears() -> bool:
                one.links.send(N2, asked(2))
                return len(two.heard) > heard

            await wait_for(hears)


async def test_of_what_nobody_takes_the_oldest_is_forgotten(tmp_path: Path) -> None:
    async with pair(tmp_path) as (one, two):
        for ballot in range(3 * OUTBOX_MAX):
            one.links.send(N2, asked(ballot))
        await wait_for(lambda: asked(3 * OUTBOX_MAX - 1) in two.heard)
        assert len(two.heard) <= OUTBOX_MAX


async def test_a_snapshot_of_many_parts_arrives_whole_beside_the_rest(tmp_path: Path) -> None:
    async with pair(tmp_path) as (one, two):
        blob = bytes(range(256)) * 12_000
        told = SnapshotOffer(term=1, session=7, size=len(blob))
        assert await one.links.send_snapshot(N2, told, blob)
        assert two.snapshots == [blob]
        assert not await one.links.send_snapshot(N2, SnapshotOffer(term=1, session=7, size=0), b"")


async def test_after_a_recovery_both_greet_anew(tmp_path: Path) -> None:
    async with pair(tmp_path) as (one, two):
        one.links.keep({N2})
        one.links.send(N2, asked(1))
        await wait_for(lambda: two.heard)
        before = len(one.judged)
        await wait_for(partial(_greets_again, one, two, before))


def _greets_again(one: Member, two: Member, before: int) -> bool:
    two.links.drop()
    return len(one.judged) > before
