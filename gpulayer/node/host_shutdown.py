"""Tell the cluster, stop the replicas, and hand over the only vote and the checkpoints, when the host shuts down.

systemd stops the daemon before the network and the file systems (cli/systemd_unit.py), and leaves the replicas to its
final signal, which comes after both are gone. So the daemon stops them itself, but only for a shutdown.

daemon.py calls `shut_down` when it is stopped and `is_host_stopping` is true. That publishes a `Shutdown` in this
node's gossiped record, stops the replicas, and waits for their checkpoints to be copied to other nodes. If this node is
the only Raft voter, a *standby* (a non-voter that has the log) takes the vote, so that the cluster keeps a leader.
Every wait has a time limit. An *order* is one of this node's assignments, and a *gang* is a batch job on several nodes.

daemon.py also calls `hand_over_vote` alone when a drained node's daemon stops, and `stop_services_not_at` when the
host's address has changed.
"""

import subprocess
import time
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager, suppress

import structlog
import trio
from msgspec.structs import replace

from gpulayer.core.cluster.commands import ReplicaEnded
from gpulayer.core.replica.messages import AttemptEvent, HostStopping, Order
from gpulayer.core.replica.reasons import SHUT_DOWN
from gpulayer.model.ids import AttemptId
from gpulayer.model.jobs.files import save_time
from gpulayer.model.jobs.replicas.replica import BY_SHUTDOWN, Exit, Outcome
from gpulayer.model.nodes.node import Shutdown
from gpulayer.model.reasons.exits import INTERRUPTED
from gpulayer.model.reasons.files import SYNCING
from gpulayer.node.checkpoint_upkeep import CheckpointUpkeep
from gpulayer.node.membership.mesh import Mesh
from gpulayer.node.node_context import NodeContext
from gpulayer.node.sd_notify import ServiceNotifier
from gpulayer.node.worker.file_reports import files_of
from gpulayer.node.worker.node_record import OwnRecord
from gpulayer.node.worker.replica_host import ReplicaHost
from gpulayer.runtime.net.tcp_probe import any_responds

log = structlog.get_logger()

QUERY_SECONDS_MAX = 10.0
# Without a leader, the reports follow after the boot.
COMMIT_SECONDS_MAX = 3.0
# Beyond the longest grace or save: for killed processes to exit, and again for the daemon's own stop.
MARGIN_SECONDS = 30.0
# Enough for a standby that has only just caught up.
HAND_OVER_SECONDS_MAX = 5.0
SEARCH_SECONDS_MAX = 10.0
SYNC_SECONDS_MAX = 600.0
# About 30 GB at 1 Gbit/s. The host may be back from a reboot sooner than a larger copy would end.
COPY_SECONDS_MAX = 300.0
# About as long as the cluster takes to notice that a host is off.
LASTING_SECONDS = 5.0
PROBE_SECONDS = 1.0
POLL_SECONDS = 0.1


async def is_host_stopping(notifier: ServiceNotifier) -> bool:
    if not notifier.has_manager:
        return False
    with suppress(OSError), trio.move_on_after(QUERY_SECONDS_MAX):
        command = ["systemctl", "is-system-running"]
        done = await trio.run_process(command, capture_stdout=True, stderr=subprocess.DEVNULL, check=False)
        return done.stdout.strip() == b"stopping"
    return False


def is_drained(context: NodeContext) -> bool:
    """Return whether the daemon's stop is probably part of maintenance, although no service manager says so."""
    own = context.state.nodes.get(context.own)
    return own is not None and "draining" in own.marks


async def shut_down(
    context: NodeContext,
    host: ReplicaHost,
    mesh: Mesh,
    checkpoints: CheckpointUpkeep,
    notifier: ServiceNotifier,
    *,
    stops_replicas: bool,
) -> None:
    record = host.own_record
    # A service may save as it stops, and the daemon may be killed at any time. So each has files until it is searched.
    services = [order for order in context.orders.values() if order.spec.may_own_files]
    record.set_shutdown(Shutdown(at_utc=time.time(), with_files=tuple(each.assignment.id for each in services)))
    await mesh.announce_stop()  # so that this node gets neither new replicas nor the vote

    async with _flagged_while_slow(record, mesh):
        # Neither waits for the other, because a user's unit may have only 5 s in all.
        async with trio.open_nursery() as nursery:
            nursery.start_soon(hand_over_vote, context)
            if stops_replicas:
                await _stop_replicas(context, host, notifier)
        if stops_replicas:
            await _until_committed(lambda: all(order.spec.kind == "service" for order in context.orders.values()))
        await _publish_files(host, services)
        await _until_committed(lambda: _has_leader_recorded(record.shutdown, mesh))
        with _extend_stop(notifier, COPY_SECONDS_MAX, "handing checkpoints over"):
            await checkpoints.wait_until_handed_over()


def _extend_stop(notifier: ServiceNotifier, seconds: float, status: str) -> trio.CancelScope:
    """Ask systemd for more time, and return a scope that ends within it."""
    notifier.send(f"EXTEND_TIMEOUT_USEC={round((seconds + MARGIN_SECONDS) * 1e6)}", f"STATUS={status}")
    return trio.move_on_after(seconds)


@asynccontextmanager
async def _flagged_while_slow(record: OwnRecord, mesh: Mesh) -> AsyncIterator[None]:
    """Publish `is_lasting` once the block has taken LASTING_SECONDS, so that stopped services may move at once."""

    async def note() -> None:
        await trio.sleep(LASTING_SECONDS)
        record.set_shutdown(replace(record.shutdown, is_lasting=_has_peer(mesh)))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(note)
        yield
        nursery.cancel_scope.cancel()
    record.set_shutdown(replace(record.shutdown, is_lasting=False))


async def _publish_files(host: ReplicaHost, services: Iterable[Order]) -> None:
    """Remove from the published shutdown the services that turn out to have written no files."""
    record = host.own_record
    with_files = list(record.shutdown.with_files)
    with trio.move_on_after(SEARCH_SECONDS_MAX):
        for order in services:
            if await files_of(host.supervisor.sandboxes, order) == "none":
                with_files.remove(order.assignment.id)
    record.set_shutdown(replace(record.shutdown, with_files=tuple(with_files)))


def _has_peer(mesh: Mesh) -> bool:
    return any(each.state == "alive" and not each.is_self for each in mesh.table().nodes.values())


def _has_leader_recorded(shutdown: Shutdown, mesh: Mesh) -> bool:
    """Return whether the leader's record shows the shutdown, or no node is left to tell."""
    table = mesh.table()
    facts = None if table.leader is None else table.nodes[table.leader].facts
    is_in_log = facts is not None and any(each.shutdown == shutdown for each in facts.marked)
    return is_in_log or not _has_peer(mesh)


async def hand_over_vote(context: NodeContext) -> None:
    """Return once another node has the only vote, or none can take it."""
    leader_loop = context.leader_loop
    if leader_loop is None or len(context.state.voters) > 1 or len(context.state.nodes) < 2:
        return
    leader_loop.members.is_host_stopping = True
    standbys = context.state.standbys
    with trio.move_on_after(HAND_OVER_SECONDS_MAX):
        while context.leads and any([await context.answers(each) for each in standbys]):  # noqa: ASYNC110
            await trio.sleep(POLL_SECONDS)
    if context.raft.is_elector:
        why = leader_loop.members.explain().get(context.own, "keeps the only vote because no standby is ready")
        log.warning("voter.not_handed_over", reason=f"this node {why}")


def _stop_seconds_max(order: Order) -> float:
    return order.spec.stop_seconds + save_time.extra_seconds(order.spec, order.save_seconds_max)


async def _stop_replicas(context: NodeContext, host: ReplicaHost, notifier: ServiceNotifier) -> None:
    seconds = MARGIN_SECONDS + max(map(_stop_seconds_max, context.orders.values()), default=0.0)
    log.info("host.stopping", replicas=len(context.orders))
    host.supervisor.starts_runs = False

    def stop(attempt: AttemptId) -> None:
        host.agent_loop.put_nowait(AttemptEvent(attempt=attempt, event=HostStopping()))

    with _extend_stop(notifier, seconds, "stopping the replicas"):
        for attempt in host.supervisor.running():
            if attempt in context.orders and (context.orders[attempt].spec.nodes or 1) == 1:
                stop(attempt)  # only gangs wait for a commit
        await _withdraw_gangs(context, host)
        # A start that was under way may add a run.
        while running := host.supervisor.running():
            for attempt in running:
                stop(attempt)
            await trio.sleep(POLL_SECONDS)
        return
    with _extend_stop(notifier, SYNC_SECONDS_MAX, "writing results to disk"):
        while any(SYNCING.matches(status.reason) for status in host.agent.statuses().values()):  # noqa: ASYNC110
            await trio.sleep(POLL_SECONDS)


async def stop_services_not_at(address: str, context: NodeContext, host: ReplicaHost) -> None:
    """Stop the services that listen only on the host's former address. The next daemon starts them again."""
    host.supervisor.starts_runs = False
    stopping = {}
    for id, status in host.agent.statuses().items():
        order = context.orders.get(id)
        if order is None or order.spec.restart == "never" or status.port is None:
            continue
        if order.assignment.may_use_loopback and status.listener is not None and not status.listener.is_on_network:
            continue
        if not await any_responds([(order.assignment.host(address), status.port)], PROBE_SECONDS, refusals_count=False):
            host.agent_loop.put_nowait(AttemptEvent(attempt=id, event=HostStopping()))
            stopping[id] = order.spec.stop_seconds
    with trio.move_on_after(MARGIN_SECONDS + max(stopping.values(), default=0.0)):
        while stopping.keys() & host.supervisor.running():  # noqa: ASYNC110
            await trio.sleep(POLL_SECONDS)


async def _withdraw_gangs(context: NodeContext, host: ReplicaHost) -> None:
    """Report the end of each rank in advance. All ranks then get their signal together, and can save together."""
    ranks = []
    for id, status in host.agent.statuses().items():
        order = context.orders.get(id)
        if order is None or order.spec.kind != "batch" or (order.spec.nodes or 1) == 1 or status.pid is None:
            continue
        reason = INTERRUPTED.reason(SHUT_DOWN)
        outcome = Outcome(result="failed", reason=reason, exit=Exit(run=status.run, ended_by=BY_SHUTDOWN))
        end = ReplicaEnded(
            job=id.replica.job, replica=id.replica.index, attempt=id.attempt, outcome=outcome, released=False
        )
        context.session.report_nowait(end)
        ranks.append(id)

    def is_committed() -> bool:
        orders = (context.orders[id] for id in ranks if id in context.orders)
        return all(each.assignment.withdrawn or each.outcome_known for each in orders)

    await _until_committed(is_committed)


async def _until_committed(is_committed: Callable[[], bool]) -> None:
    with trio.move_on_after(COMMIT_SECONDS_MAX):
        while not is_committed():  # noqa: ASYNC110
            await trio.sleep(POLL_SECONDS)
