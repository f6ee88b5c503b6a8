"""On the leader, keep sending each node its orders to fetch weights. core/weights has the rules."""

from collections.abc import Sequence

import trio
from msgspec.structs import replace

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.weights.weight_sets import fetch_weights, holders_of, manifest_of, token_of
from gpulayer.core.weights.transfers import Task
from gpulayer.model.errors import GpulayerError, Unreachable
from gpulayer.model.ids import NodeId
from gpulayer.model.reasons.reason import Reason
from gpulayer.node.leader.engine_trials import EngineTrials
from gpulayer.node.leader.job_weights import JobWeights
from gpulayer.runtime.drive import now
from gpulayer.runtime.ticks import next_tick
from gpulayer.wire.peer.weights import FetchOrder

# How often orders are repeated, which also brings back the progress.
REPEAT_SECONDS = 1.0
IDLE_SECONDS = 30.0
PAUSE_SECONDS = 0.05
# Rounds take at most about a tenth of the leader's time.
PAUSE_PER_SECOND_OF_WORK = 10


class WeightUpkeep:
    def __init__(self, node: NodeFacade) -> None:
        self._node = node
        self._directory = node.weight_directory
        self._sent: dict[NodeId, tuple[Sequence[Task], float]] = {}
        self._trials = EngineTrials(node)
        self._job_weights = JobWeights(node)
        self._asking: set[NodeId] = set()
        self._has_manifest: dict[NodeId, set[str]] = {}

    async def run(self) -> None:
        node = self._node
        async with trio.open_nursery() as nursery:
            while True:
                if not node.cluster.leads:
                    self._sent.clear()
                    self._job_weights.stop()
                    self._directory.transfers.progress.clear()
                    self._directory.pulls.clear()
                    await next_tick(REPEAT_SECONDS)
                    continue
                seen, began = node.changes.version, now()
                self._round(nursery)
                await trio.sleep(max(PAUSE_SECONDS, PAUSE_PER_SECOND_OF_WORK * (now() - began)))
                is_busy = self._sent or self._directory.transfers.progress
                with trio.move_on_after(REPEAT_SECONDS if is_busy else IDLE_SECONDS):
                    await node.changes.wait(seen)

    def _round(self, nursery: trio.Nursery) -> None:
        node = self._node
        directory = self._directory
        directory.follow(node.cluster.state)
        self._trials.round(nursery)
        self._job_weights.round(nursery)
        if not (directory.jobs or directory.pulls or self._sent or directory.transfers.progress):
            return
        alive = {id for id, each in node.peers.table().nodes.items() if each.state in ("alive", "suspect")}
        wants = [
            each
            for each in directory.wants(node.planner, node.cluster.state, node.closed_nodes.now())
            if each.node in alive
        ]
        holders = {reference: holders_of(node, reference) for reference in {each.reference for each in wants}}
        tasks = directory.transfers.tasks(wants, holders, node.node_id, now())
        for id in sorted((tasks.keys() | self._sent.keys()) - self._asking):
            own = tasks.get(id, [])
            (sent, at) = self._sent.pop(id, ([], 0.0))
            if id in alive and (own != sent or now() >= at + REPEAT_SECONDS):
                at = now()
                self._asking.add(id)
                nursery.start_soon(self._send, id, own)
            if own:
                self._sent[id] = own, at

    async def _send(self, id: NodeId, tasks: Sequence[Task]) -> None:
        node = self._node
        transfers = self._directory.transfers
        known = self._has_manifest.pop(id, set())
        orders = list[FetchOrder]()
        totals = list[int]()
        try:
            for want, sources, may_download in tasks:
                try:
                    token = token_of(node, want.owner, is_user=want.is_user)
                    manifest = await manifest_of(node, want.reference, token)
                except GpulayerError as error:
                    transfers.fail(
                        want.reference, id, Reason(code=error.code, text=error.message, hint=error.hint), now()
                    )
                    continue
                order = FetchOrder(
                    reference=want.reference,
                    sources=sources,
                    may_download=may_download,
                    is_required=want.is_required,
                    token=token if may_download else "",
                )
                # Two manifests might not fit into one request.
                is_sent = want.reference not in known and not any(each.manifest for each in orders)
                orders.append(replace(order, manifest=manifest) if is_sent else order)
                totals.append(sum(manifest.blobs.values()))
            for order, total, report in zip(orders, totals, await fetch_weights.on(node, id, orders), strict=True):
                if report.failure is not None:
                    transfers.fail(order.reference, id, report.failure, now())
                elif not report.needs_manifest:
                    self._has_manifest.setdefault(id, set()).add(order.reference)
                    transfers.reported(order.reference, id, report.done_bytes, total, now())
        except Unreachable:
            pass  # gossip decides whether the node is gone
        except GpulayerError as error:
            for order in orders:
                transfers.fail(order.reference, id, Reason(code=error.code, text=error.message, hint=error.hint), now())
        finally:
            self._asking.discard(id)
            node.changes.notify()
