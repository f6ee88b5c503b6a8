"""Run a daemon whose API shows a simulated cluster of 200 nodes, 1,600 GPUs and 2,000 jobs, for bench_page.

The HTTP server, the handlers, the planner and `apply` are the real ones. The other nodes exist only as records and
figures, so Raft, gossip and requests to those nodes cost nothing. Each second, JOBS_PER_SECOND jobs end and as many
start and arrive; every node reports new GPU figures every 5 s, and a new load every 10 s.
"""

import dataclasses
import itertools
import time
from functools import cache
from random import Random

import trio
from msgspec.structs import replace

from gpulayer.api.components.changes import Changes
from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.application import make_app
from gpulayer.cli.app import main
from gpulayer.core.cluster import commands
from gpulayer.core.cluster.apply import apply
from gpulayer.core.leader.scheduling.plan_commands import as_command
from gpulayer.core.placement.plan import Planner
from gpulayer.core.views.node_table import make_table
from gpulayer.model.errors import Unreachable
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.job import JobSpec, Requirements
from gpulayer.model.nodes.activity import Activity, GpuUse
from gpulayer.model.nodes.member import Member, Run
from gpulayer.model.nodes.record import Load, NodeFacts, NodeRecord, ReplicaRecord
from gpulayer.model.reasons.reason import Reason
from gpulayer.node import daemon
from tests.bench.bench_placement import nodes
from tests.bench.moved_names import Outcome, ReplicaStatus

NODES, JOBS, JOBS_PER_SECOND = 200, 2000, 2
SUCCEEDED = Outcome(result="succeeded", reason=Reason(code="exit_zero", text="exit code 0"))


class Crowd:
    """Replaces the components `cluster`, `peers` and `closed_nodes`. The real cluster provides the rest."""

    def __init__(self, real: NodeFacade) -> None:
        self._cluster = real.cluster
        self._random, self._numbers, self._own_planner = Random(1), itertools.count(), Planner()
        self._changes = Changes()
        simulated = nodes(NODES)
        self._state = replace(real.cluster.state, cluster_id="c-simulated", nodes=simulated, feature_level=1)
        self._members = {id: Member(run=Run(id, 1, 1), incarnation=0, state="alive", addresses=()) for id in simulated}
        self._records = {
            id: NodeRecord(facts=NodeFacts(name=node.name, advertise=node.advertise, capabilities=node.capabilities))
            for id, node in simulated.items()
        }
        self._activity, self._table = {}, None
        for _ in range(JOBS):
            self._submit()
        while self._place():
            pass
        trio.lowlevel.spawn_system_task(self._churn)
        self.facade = dataclasses.replace(
            real,
            cluster=self,
            peers=self,
            closed_nodes=self,
            changes=self._changes,
            planner=self._own_planner,
            metrics=dataclasses.replace(real.metrics, activity=self._activity.copy),
        )

    def __getattr__(self, name):
        return getattr(self._cluster, name)

    def _apply(self, command):
        entry = commands.LogEntry(index=self._state.index + 1, term=1, at_utc=time.time(), command=command)
        applied = apply(self._state, entry)
        self._state = applied.state
        self._changes.notify()
        return applied.result

    def _submit(self) -> None:
        name = f"train-{next(self._numbers)}"
        spec = JobSpec(
            kind="batch",
            name=name,
            argv=("true",),
            port=False,
            restart="never",
            requirements=Requirements(gpus_milli=1000),
        )
        self._apply(commands.SubmitJob(job=JobId(f"j-{name}"), spec=spec))

    def _place(self) -> bool:
        plan = self._own_planner.plan(self._state, self.now())
        self._apply(as_command(plan))
        for placed in plan.placements:
            job = self._state.jobs[placed.job]
            held = job.replicas[0].assignment
            status = ReplicaStatus(attempt=held.id, state="ready", run=1, pid=1000, started_at_utc=time.time())
            record = ReplicaRecord(status=status, job_name=job.name, kind="batch", devices=held.devices)
            self._report(held.node, replicas={**self._records[held.node].replicas, held.id: record})
        return bool(plan.placements)

    def _report(self, node, **changes: object) -> None:
        self._records[node], self._table = replace(self._records[node], **changes), None
        self._changes.notify()

    async def _churn(self) -> None:
        ids = list(self._records)
        for tick in itertools.count():
            await trio.sleep(1 / JOBS_PER_SECOND)
            held = self._random.choice(list(self._state.job_table.active.values())).replicas[0].assignment
            ended = {"job": held.replica.job, "replica": 0, "attempt": held.attempt}
            self._apply(commands.ReplicaEnded(**ended, outcome=SUCCEEDED, released=True))
            self._report(
                held.node, replicas={a: r for a, r in self._records[held.node].replicas.items() if a != held.id}
            )
            self._submit()
            self._place()
            for id in ids[tick % (5 * JOBS_PER_SECOND) :: 5 * JOBS_PER_SECOND]:
                devices = self._state.nodes[id].capabilities.accelerators
                uses = (
                    GpuUse(uuid=gpu.uuid, percent=self._random.randint(20, 100), memory_used_mib=60_000)
                    for gpu in devices
                )
                self._activity[id] = Activity(gpus=tuple(uses))
            for id in ids[tick % (10 * JOBS_PER_SECOND) :: 10 * JOBS_PER_SECOND]:
                self._report(id, load=Load(cpu_percent=10 * self._random.randint(3, 6)))

    state = observed_state = property(lambda self: self._state)

    async def propose(self, command):
        return self._apply(command)

    def table(self):
        if self._table is None:
            names = {id: node.name for id, node in self._state.nodes.items()}
            first, now = next(iter(names)), trio.current_time()
            self._table = make_table(
                own=first,
                members=self._members,
                records=self._records,
                registry=names,
                now=now,
                last_seen_at=now,
                is_isolated=False,
                leader=first,
            )
        return self._table

    def statuses(self):
        return {attempt: each.status for node in self.table().nodes.values() for attempt, each in node.replicas.items()}

    def now(self):
        return dict.fromkeys(self._records, "")

    def ask(self, node, head):
        raise Unreachable("the node is simulated")


if __name__ == "__main__":
    crowd_of = cache(Crowd)
    daemon.make_app = lambda real, **options: make_app(crowd_of(real).facade, **options)
    main()
