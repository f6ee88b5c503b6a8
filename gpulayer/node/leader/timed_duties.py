"""The leader's duties that the passing of time makes due, such as starting a scheduled job.

Each is a task with the same loop: wait, ask a pure rule which commands are due, and propose them. A command that fails
to commit is due again in a later round.
"""

import secrets
import time
from collections.abc import Callable
from contextlib import suppress

import structlog
import trio

from gpulayer.core.cluster.access.credentials import KEY_BYTES
from gpulayer.core.cluster.commands import Command, RefundDowntime
from gpulayer.core.cluster.nodes.key_rotation import next_step
from gpulayer.core.cluster.nodes.maintenance import overdue_drains
from gpulayer.core.cluster.nodes.node_blocks import overdue_blocks
from gpulayer.core.leader.access_ends import AccessEnds
from gpulayer.core.leader.core import Propose
from gpulayer.core.leader.jobs.timetable import Timetable
from gpulayer.core.leader.monitoring.crash_loops import CrashLoops
from gpulayer.core.leader.scheduling import budget_ends
from gpulayer.core.leader.scheduling.idle_gpus import IdleGpus
from gpulayer.model import ids
from gpulayer.model.access.trust import GossipKey
from gpulayer.model.errors import GpulayerError
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.node import Downtime
from gpulayer.model.scheduling.idle_holds import is_refund_due
from gpulayer.node.leader.leader_callbacks import LeaderCallbacks
from gpulayer.node.raft.proposals import Proposal
from gpulayer.node.raft.raft_server import RaftServer
from gpulayer.runtime.cron import first_after
from gpulayer.runtime.drive import now
from gpulayer.runtime.pki import x509
from gpulayer.runtime.ticks import next_tick

log = structlog.get_logger()

ROTATION_POLL_SECONDS = 1.0
MARK_POLL_SECONDS = 0.5
IDLE_POLL_SECONDS = 2.0
TIMETABLE_POLL_SECONDS = 1.0


async def end_idle_jobs(raft: RaftServer, callbacks: LeaderCallbacks, propose: Callable[[Propose], None]) -> None:
    """Act on jobs that leave their GPUs idle. `propose` does not wait for the commit."""
    idle = IdleGpus()
    while True:
        await next_tick(IDLE_POLL_SECONDS)
        for command in idle.due(raft.state.value, callbacks.activity(), raft.now_utc()):
            propose(Propose(command=command))


def propose_refund(raft: RaftServer, node: NodeId, downtime: Downtime | None) -> Proposal | None:
    """Propose to refund the GPU-hours that were charged while a host was off, if that is still due."""
    if downtime is None or not is_refund_due(raft.state.value, node, downtime):
        return None
    return raft.propose_nowait(RefundDowntime(node=node, downtime=downtime))


async def keep_timetable(raft: RaftServer, own_downtime: Downtime | None) -> None:
    """Start scheduled jobs, and stop those whose owner's access or budget has ended."""
    timetable = Timetable(_first_after, lambda: ids.job_id(secrets.token_bytes(8)))
    access_ends = AccessEnds()
    # Until this host's downtime is refunded, budgets look spent, and that would cancel an agent's jobs.
    if (refund := propose_refund(raft, raft.own, own_downtime)) is not None:
        with suppress(GpulayerError):  # the node's request for its assignments repeats it
            await refund.wait()
    while True:
        await next_tick(TIMETABLE_POLL_SECONDS)
        state = raft.state.value
        now_utc = raft.callbacks.now_utc()
        commands: list[Command] = [*access_ends.due(state, now_utc), *timetable.due(state, now_utc)]
        # Cluster time doubts a jump of the clock for a while, and a cancellation cannot be undone.
        commands += budget_ends.due(state, raft.now_utc())
        for proposal in [raft.propose_nowait(command) for command in commands]:
            with suppress(GpulayerError):  # the next round decides again
                await proposal.wait()


async def announce_crash_loops(raft: RaftServer, crash_loops: CrashLoops) -> None:
    while True:
        await next_tick(IDLE_POLL_SECONDS)
        for command in crash_loops.due(raft.state.value, now(), time.time()):
            try:
                await raft.propose(command)
            except GpulayerError:
                crash_loops.retry(command)


async def expire_restrictions(raft: RaftServer) -> None:
    """End expired blocks, and stop the replicas that remain on a drained node after its deadline."""
    while True:
        await raft.state.wait_for(
            lambda state: any(node.drained_by_utc is not None or node.blocks for node in state.nodes.values())
        )
        state = raft.state.value
        now_utc = raft.now_utc()
        due: list[Command] = [*overdue_drains(state, now_utc), *overdue_blocks(state, now_utc)]
        for command in due:
            try:
                await raft.propose(command)
            except GpulayerError as error:
                log.warning("mark.not_ended", command=type(command).__name__, reason=error.message)
        await next_tick(MARK_POLL_SECONDS)


async def rotate_keys(raft: RaftServer, callbacks: LeaderCallbacks) -> None:
    """Replace the keys that a removed host knew, and advance a rotation that an administrator has started."""
    while True:
        await raft.state.wait_for(lambda state: bool(state.key_ring.rotation or state.key_ring.exposed))
        command = next_step(raft.state.value, callbacks.keys_held(), raft.now_utc(), _new_key)
        if command is not None:
            try:
                await raft.propose(command)
            except GpulayerError as error:
                log.warning("keys.not_rotated", reason=error.message)
        await trio.sleep(ROTATION_POLL_SECONDS)


def _new_key() -> GossipKey:
    return x509.new_gossip_key(secrets.token_bytes(KEY_BYTES))


def _first_after(cron: str, timezone: str, at_utc: float) -> float:
    try:
        return first_after(cron, timezone, at_utc)
    except GpulayerError as error:  # this node lacks the time zone; the next leader may have it
        log.warning("schedule.not_timed", reason=error.message)
        return 0.0
