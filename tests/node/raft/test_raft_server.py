"""The Raft server on a real disk: no acknowledged write is lost, and every recovery gives the same state."""

import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio
from msgspec.structs import replace

from gpulayer.core.cluster.apply import Accepted, apply
from gpulayer.core.cluster.commands import AdmitNode, Command, CreateCluster, CreateToken, LogEntry, StopJob, SubmitJob
from gpulayer.core.consensus.settings import Profile
from gpulayer.model.errors import InvalidRequest, Refused, StorageFailed
from gpulayer.model.history import OLDEST_LIVE_LEVEL
from gpulayer.model.ids import NodeId, TokenId, job_id
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.nodes.node import Capabilities
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.state.event import Event
from gpulayer.node.raft.proposals import OutcomeUnknown
from gpulayer.node.raft.raft_server import RaftServer
from gpulayer.runtime import failpoints
from gpulayer.runtime.storage.raft_store import LogStats, open_store
from gpulayer.wire.codec import decode, digest
from tests.node.voters import sole_voter
from tests.node.worker.waiting import wait_for

NODE = NodeId("n-1")


def spec(name: str) -> JobSpec:
    return JobSpec(kind="service", name=name, argv=("sleep", "1"))


def some_commands(count: int, seed: int) -> list[Command]:
    rng = random.Random(seed)
    ids = [job_id(rng.randbytes(8)) for _ in range(count)]
    commands: list[Command] = [
        CreateCluster(cluster_id="c-1", feature_level=OLDEST_LIVE_LEVEL),
        AdmitNode(
            node=NODE, name="n1", advertise="127.0.0.1", capabilities=Capabilities(cpus_milli=4000, memory_mib=1)
        ),
    ]
    for number, job in enumerate(ids):
        commands.append(SubmitJob(job=job, spec=spec(f"job-{number}"), idempotency_key=f"k{number}"))
        if rng.random() < 0.5:
            commands.append(StopJob(job=rng.choice(ids[: number + 1]), reason=Reason(code="cancelled")))
        if rng.random() < 0.2:
            commands.append(CreateToken(token=TokenId(f"t-{number}"), role="read", digest="0" * 64))
    return commands


@asynccontextmanager
async def running_voter(path: Path, snapshot_every: int = 10_000) -> AsyncIterator[tuple[RaftServer, list[Event]]]:
    events: list[Event] = []
    ticks = iter(range(10_000))
    async with sole_voter(
        path, NODE, now_utc=lambda: 1000.0 + 60.0 * next(ticks), snapshot_every=snapshot_every, on_events=events.extend
    ) as voter:
        yield voter, events


def stats(voter: RaftServer) -> LogStats:
    assert voter.store is not None
    return voter.store.stats()


def agreed(state: ClusterState) -> str:
    """Return a digest of the state that ignores the number of elections."""
    return digest(replace(state, index=0, term=0))


async def propose_all(voter: RaftServer, commands: list[Command]) -> None:
    for command in commands:
        try:
            await voter.propose(command)
        except Refused:
            pass  # the random sequence cancels some twice


async def test_replay_from_the_first_entry_and_from_a_snapshot_give_the_same_state(tmp_path: Path) -> None:
    commands = some_commands(60, seed=4)
    async with running_voter(tmp_path / "whole.db") as (voter, _):
        await propose_all(voter, commands)
        lived = agreed(voter.state.value)
    async with running_voter(tmp_path / "cut.db", snapshot_every=7) as (voter, _):
        await propose_all(voter, commands)
        assert agreed(voter.state.value) == lived
        await wait_for(lambda: stats(voter).snapshot_index > 0)  # written beside, one at a time
    for name in ("whole.db", "cut.db"):
        async with running_voter(tmp_path / name) as (voter, _):
            assert agreed(voter.state.value) == lived, name


async def test_a_snapshot_leaves_out_the_entries_that_commit_during_its_flush(tmp_path: Path) -> None:
    """Their events and usage are not on disk yet, so a restart must be able to replay them."""
    flushed: list[int] = []
    may_finish = trio.Event()

    async def flush() -> None:
        flushed.append(voter.state.value.index)
        await may_finish.wait()

    async with running_voter(tmp_path / "log.db", snapshot_every=5) as (voter, _):
        voter.callbacks = replace(voter.callbacks, before_snapshot=flush)
        await propose_all(voter, some_commands(20, seed=4))
        may_finish.set()
        await wait_for(lambda: stats(voter).snapshot_index > 0)
        assert stats(voter).snapshot_index == flushed[0] < voter.state.value.index


async def test_the_log_alone_says_everything(tmp_path: Path) -> None:
    """Applying the stored entries one by one gives the state that was served."""
    async with running_voter(tmp_path / "log.db") as (voter, _):
        await propose_all(voter, some_commands(20, seed=1))
        lived = agreed(voter.state.value)
    store, recovered = await open_store(tmp_path / "log.db", node_id=NODE)
    await store.close()
    state = ClusterState()
    for stored in recovered.entries:
        if stored.kind == "command":
            state = apply(replace(state, index=stored.index - 1), decode(LogEntry, stored.payload)).state
    assert agreed(state) == lived


async def test_time_goes_on_in_the_cluster_where_the_clock_of_its_leader_was_set_back(tmp_path: Path) -> None:
    """Blocks and deadlines must keep running after a start with a wrong clock."""
    clock = [9000.0]
    async with sole_voter(tmp_path / "log.db", NODE, now_utc=lambda: clock[0]) as voter:
        await voter.propose(CreateCluster(cluster_id="c-1", feature_level=OLDEST_LIVE_LEVEL))
        clock[0] = 1000.0
        await trio.sleep(0.05)
        assert 9000.05 <= voter.now_utc() < 9030.0
        await voter.propose(CreateToken(token=TokenId("t-1"), role="read", digest="0" * 64))
        assert 9000.05 <= voter.state.value.time_utc < 9030.0
        clock[0] = 9050.0
        assert voter.now_utc() == 9050.0


async def test_the_only_voter_goes_on_leading_while_its_disk_is_slow(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A sole voter must not resign during a model download, because its election needs the same slow disk."""
    async with running_voter(tmp_path / "log.db") as (voter, _):
        await voter.propose(CreateCluster(cluster_id="c-1", feature_level=OLDEST_LIVE_LEVEL))
        term = voter.term
        slow = f"log.before_commit=sleep:{Profile().stall_resign + 0.4}"
        monkeypatch.setattr(failpoints, "_armed", failpoints.parse(slow))
        await voter.propose(SubmitJob(job=job_id(b"12345678"), spec=spec("a")))
        assert (voter.leads, voter.term) == (True, term)


async def test_a_refused_command_leaves_no_entry(tmp_path: Path) -> None:
    async with running_voter(tmp_path / "log.db") as (voter, _):
        await propose_all(voter, some_commands(1, seed=2)[:3])
        index = voter.state.value.index
        with pytest.raises(Refused, match="job-0"):
            await voter.propose(SubmitJob(job=job_id(b"another1"), spec=spec("job-0")))
        assert voter.state.value.index == index == stats(voter).last_index


async def test_a_command_that_the_log_cannot_hold_is_refused_and_the_others_are_not(tmp_path: Path) -> None:
    """Invalid text from a script's first line must not crash the daemon, now or at a restart."""
    async with running_voter(tmp_path / "log.db") as (voter, _):
        await voter.propose(CreateCluster(cluster_id="c-1", feature_level=OLDEST_LIVE_LEVEL))
        first = voter.propose_nowait(SubmitJob(job=job_id(b"12345678"), spec=spec("a")))
        reason = Reason(code="cancelled", text="\ud800")
        bad = voter.propose_nowait(StopJob(job=job_id(b"12345678"), reason=reason))
        after = voter.propose_nowait(SubmitJob(job=job_id(b"abcdefgh"), spec=spec("b")))
        await first.wait()
        with pytest.raises(InvalidRequest, match="encode"):
            await bad.wait()
        await after.wait()
        assert [job.stopping for job in voter.state.value.jobs.values()] == [None, None]


async def test_the_same_idempotency_key_gets_the_first_answer_and_no_entry(tmp_path: Path) -> None:
    async with running_voter(tmp_path / "log.db") as (voter, _):
        first = await voter.propose(SubmitJob(job=job_id(b"12345678"), spec=spec("a"), idempotency_key="k"))
        index = voter.state.value.index
        again = await voter.propose(SubmitJob(job=job_id(b"abcdefgh"), spec=spec("a"), idempotency_key="k"))
        assert isinstance(again, Accepted)
        assert again.replayed
        assert again.job == first.job
        assert voter.state.value.index == index


async def test_a_retry_is_not_answered_before_its_first_request_is_durable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A retry in the same batch as the original must not be answered before the job is durable (P1)."""
    async with running_voter(tmp_path / "log.db") as (voter, _):
        await voter.propose(CreateCluster(cluster_id="c-1", feature_level=OLDEST_LIVE_LEVEL))
        monkeypatch.setattr(failpoints, "_armed", failpoints.parse("log.before_commit=error"))
        asked = [
            voter.propose_nowait(SubmitJob(job=job_id(entropy), spec=spec("a"), idempotency_key="k"))
            for entropy in (b"12345678", b"abcdefgh")
        ]
        for proposal in asked:
            # The outcome is unknown: other voters, or the disk, may have the entry.
            with pytest.raises(OutcomeUnknown, match="storage failed"):
                await proposal.wait()
        with pytest.raises(StorageFailed):
            await voter.propose(CreateCluster(cluster_id="c-1", feature_level=OLDEST_LIVE_LEVEL))
    monkeypatch.setattr(failpoints, "_armed", {})
    async with running_voter(tmp_path / "log.db") as (voter, _):
        assert not voter.state.value.jobs


async def test_a_retry_in_one_batch_with_its_first_request_gets_the_same_job(tmp_path: Path) -> None:
    async with running_voter(tmp_path / "log.db") as (voter, _):
        await voter.propose(CreateCluster(cluster_id="c-1", feature_level=OLDEST_LIVE_LEVEL))
        first, again, other = [
            voter.propose_nowait(SubmitJob(job=job_id(entropy), spec=spec("a"), idempotency_key=key))
            for entropy, key in ((b"12345678", "k"), (b"abcdefgh", "k"), (b"87654321", "l"))
        ]
        assert (await again.wait()).job == (await first.wait()).job
        with pytest.raises(Refused, match="name a"):
            await other.wait()
        assert len(voter.state.value.jobs) == 1


async def test_replayed_entries_tell_their_events_under_the_same_numbers(tmp_path: Path) -> None:
    async with running_voter(tmp_path / "log.db") as (voter, first):
        await propose_all(voter, some_commands(10, seed=3))
    async with running_voter(tmp_path / "log.db") as (_, again):
        assert again == first


async def test_many_at_once_share_commits_and_each_gets_its_own_answer(tmp_path: Path) -> None:
    answers: dict[int, str] = {}
    async with running_voter(tmp_path / "log.db") as (voter, _):

        async def submit(number: int) -> None:
            accepted = await voter.propose(SubmitJob(job=job_id(bytes([number] * 8)), spec=spec(f"s{number}")))
            answers[number] = accepted.name

        async with trio.open_nursery() as nursery:
            for number in range(100):
                nursery.start_soon(submit, number)
        assert answers == {number: f"s{number}" for number in range(100)}
        assert stats(voter).commits < 50


async def test_the_term_rises_with_every_start(tmp_path: Path) -> None:
    terms = []
    for _ in range(3):
        async with running_voter(tmp_path / "log.db") as (voter, _):
            terms.append(voter.term)
    assert terms == sorted(set(terms))
