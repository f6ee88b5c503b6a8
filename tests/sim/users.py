"""Simulate users who submit and cancel jobs of all kinds, and cordon and drain nodes."""

import random
from functools import partial
from typing import Any

from msgspec.structs import replace

from gpulayer.core.cluster.commands import (
    BlockNode,
    Command,
    CordonNode,
    DrainNode,
    RequeueAttempts,
    RestartReplicas,
    RestorePerson,
    ScaleJob,
    SetEndDate,
    SetQuota,
    StopJob,
    StopReplica,
    SubmitJob,
    SuspendPerson,
    UnblockNode,
    UncordonNode,
    UpdateBatch,
    UpdateJob,
)
from gpulayer.core.leader.access_ends import AccessEnds
from gpulayer.model.access.standing import record_of
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.services.check import HealthCheck
from gpulayer.model.state.cluster import Job
from tests.core.cluster.batch_invariants import draw_batch
from tests.core.cluster.states import batch, service, submit
from tests.sim.clients import GONE, command_wanted
from tests.sim.machines import command
from tests.sim.workload_run import Working

JOBS_FIRST = 5
# The most live jobs. More would only queue.
JOBS_MAX = 10
PAUSE_SECONDS = 4.0
DRAIN_SECONDS = 10.0
BLOCK_SECONDS = (2.0, 30.0)
OWNERS = ("ann", "bob", "eve")
ACTS = (
    *("submit",) * 4,
    "cancel",
    "restart",
    "scale",
    "update",
    "update",
    "stop",
    "cordon",
    "drain",
    "block",
    "uncordon",
)


class People:
    """Users who act until `is_over`. Their node restrictions stay until `end`."""

    def __init__(self, working: Working) -> None:
        self.working = working
        self.is_over = False
        self._chance = working.stream("people")
        self._count = 0
        for number in range(JOBS_FIRST):
            working.timeline.after(2.0 + number * 0.3, self._submit)
        working.timeline.after(8.0, self._act)

    def end(self) -> None:
        for host in self.working.hosts:
            self._ask(UncordonNode(node=host.disk.node))
            self._ask(UnblockNode(node=host.disk.node))

    def _act(self) -> None:
        if self.is_over:
            return
        chance, working = self._chance, self.working
        led = working.leading()
        live = [job.id for job in led.machine.state.jobs.values() if job.is_live] if led and led.machine else []
        mine = [id for id in live if id.startswith("j-p")]
        node = chance.choice(working.hosts).disk.node
        match chance.choice(ACTS):
            case "submit" if len(mine) < JOBS_MAX:
                self._submit()
            case "submit" | "cancel" if mine:
                self._ask(StopJob(job=chance.choice(mine), reason=GONE))
            case "restart" if mine:
                self._ask(RestartReplicas(job=chance.choice(mine), replicas=()))
            case "scale" if mine:
                self._ask(ScaleJob(job=chance.choice(mine), replicas=chance.choice((1, 2, 3))))
            case "update" if mine and led is not None:
                self._update(led.machine.state.jobs[chance.choice(mine)])
            case "stop" if mine:
                self._ask(StopReplica(job=chance.choice(mine), replica=0, shrinks=chance.random() < 0.3))
            case "cordon":
                self._ask(CordonNode(node=node))
            case "drain":
                by_utc = chance.choice((None, working.now_utc + DRAIN_SECONDS))
                self._ask(DrainNode(node=node, by_utc=by_utc))
            case "block":
                gpu = chance.choice(("", f"{working.at[node].name}-g0"))
                until_utc = working.now_utc + chance.choice(BLOCK_SECONDS)
                self._ask(BlockNode(node=node, gpu=gpu, until_utc=until_utc, reason="it is doubted"))
            case _:
                self._ask(UncordonNode(node=node))
        working.timeline.after(chance.expovariate(1 / PAUSE_SECONDS), self._act)

    def _submit(self) -> None:
        self._count += 1
        self._ask(submit(draw_job(self._chance, f"p{self._count}"), JobId(f"j-p{self._count}")))

    def _update(self, job: Job) -> None:
        """Update, roll back or restart a job."""
        chance = self._chance
        likes = [job.spec, *(past.spec for past in job.past)]
        spec = with_command(job.spec, **draw_program(chance)) if chance.random() < 0.6 else chance.choice(likes)
        wanted = UpdateJob(
            job=job.id,
            spec=spec,
            revision=job.revision,
            max_unavailable=chance.choice((1, 1, 2)),
            min_healthy_seconds=chance.choice((0.0, 2.0, 5.0)),
            renews=chance.random() < 0.3,
        )
        self._ask(wanted)

    def _ask(self, wanted: Command) -> None:
        """Send a command to the leader, or drop it if there is none."""
        led = self.working.leading()
        if led is not None:
            led.ask(partial(command_wanted, wanted), lambda _: None)


class BatchUsers(People):
    """Users who mostly submit arrays, gangs and dependent jobs, and some services that preempt them."""

    def __init__(self, working: Working) -> None:
        super().__init__(working)
        for at in range(6, 60, 4):
            working.timeline.after(at, self._submit)

    def _submit(self) -> None:
        self._count += 1
        chance, name = self._chance, f"p{self._count}"
        if chance.random() < 0.2:
            spec = replace(draw_job(chance, name), priority=chance.choice((10, 70)), preemptible=chance.random() < 0.5)
        else:
            earlier = [job.id for job in self._jobs() if job.spec.kind == "batch"][-4:]
            spec = draw_batch(chance, name, len(self.working.hosts), earlier, stop_grace_seconds=2.0)
            does = {"lasts": chance.choice((0.3, 2.0, 6.0)), "stops": chance.choice((0.05, 0.5, 8.0))}
            spec = with_command(spec, flaky=chance.choice((0.0, 0.0, 0.3)), **does)
        self._ask(submit(spec, JobId(f"j-{name}")))

    def _update(self, job: Job) -> None:
        if job.spec.kind == "service":
            super()._update(job)
            return
        if (placed := [each for each in job.replicas if each.assignment]) and self._chance.random() < 0.5:
            self._ask(RequeueAttempts(job=job.id, attempts=((placed[0].index, placed[0].attempts),)))
            return
        limit = job.tasks and self._chance.randint(1, 4)
        self.working.across.parallelism |= {job.id: max(limit or 0, job.spec.tasks_at_once)}
        self._ask(UpdateBatch(job=job.id, parallelism=limit, priority=self._chance.choice((10, 90)), preemptible=True))

    def _jobs(self) -> list[Job]:
        led = self.working.leading()
        return [job for id, job in led.machine.state.jobs.items() if id.startswith("j-p")] if led else []

    def unfinished(self) -> list[str]:
        """Cancel the services, which may hold what the batch jobs need, and return the names of the live jobs."""
        live = [job for job in self._jobs() if job.is_live]
        for job in live:
            if job.spec.kind == "service" and job.stopping is None:
                self._ask(StopJob(job=job.id, reason=GONE))
        return [job.name for job in live]


class Owners(BatchUsers):
    """Three owners who submit both batch jobs and services, and an administrator who limits and suspends them."""

    def __init__(self, working: Working) -> None:
        super().__init__(working)
        self._access_chance = working.stream("access")
        self._access_ends = AccessEnds()
        for at in range(3, 70, 5):
            working.timeline.after(at, self._set_quota)
            working.timeline.after(at + 1, People._submit, self)
            working.timeline.after(at + 2, self._change_access)

    def end(self) -> None:
        super().end()
        for owner in OWNERS:
            self._ask(SetQuota(owner=owner, gpus_milli=None))

    def _change_access(self) -> None:
        """Lock an owner out, by a suspension or by an end date, and let them in again a few seconds later."""
        if self.is_over:
            return
        name = self._access_chance.choice(OWNERS)
        ending = SetEndDate(name=name, end_date_utc=self.working.now_utc + 0.5)
        self._ask(self._access_chance.choice((SuspendPerson(name=name), ending)))
        self.working.timeline.after(1.0, self._pass_end_dates)
        self.working.timeline.after(4.0, self._readmit, name)

    def _pass_end_dates(self) -> None:
        led = self.working.leading()
        for due in self._access_ends.due(led.machine.state, self.working.now_utc) if led and led.machine else ():
            self._ask(due)

    def _readmit(self, name: str) -> None:
        """A fault may lose a request, or commit the suspension late, so this keeps checking."""
        led = self.working.leading()
        if led and led.machine and record_of(led.machine.state, name).is_restricted:
            self._ask(SetEndDate(name=name, end_date_utc=None))
            self._ask(RestorePerson(name=name))
        self.working.timeline.after(20.0, self._readmit, name)

    def _set_quota(self) -> None:
        milli = self._chance.choice((None, 0, 500, 1000, 1000, 2000, 3000))
        self._ask(SetQuota(owner=self._chance.choice(OWNERS), gpus_milli=milli))

    def _ask(self, wanted: Command) -> None:
        super()._ask(replace(wanted, owner=self._chance.choice(OWNERS)) if isinstance(wanted, SubmitJob) else wanted)


def draw_job(chance: random.Random, name: str) -> JobSpec:
    more: dict[str, Any] = {
        "gpus": chance.choice((0, 0, 0.5, 1)),
        "replicas": chance.choice((1, 1, 2)),
        "spread": chance.choice(("node", "any")),
        "retry_max_attempts": chance.choice((0, 1, 10, 10)),
        "stop_grace_seconds": chance.choice((1.0, 5.0)),
    }
    does = {"stops": chance.choice((0.05, 0.5, 8.0))}
    if chance.random() < 0.3:
        does |= {"lasts": chance.choice((0.3, 3.0, 15.0)), "code": chance.choice((0, 1))}
        return with_command(batch(name, on_replica_end=chance.choice(("stop", "keep")), **more), **does)
    does |= draw_program(chance)
    more |= {
        "port": chance.random() < 0.7,
        "on_worker_loss": chance.choice(("replica", "replica", "service")),
        "stop_after_seconds": chance.choice((None, None, 5.0, 10.0)),
        "max_restarts": chance.choice((None, None, 2)),
    }
    if more["port"] and more["stop_grace_seconds"] == 1.0:
        more["check"] = HealthCheck(path="/health", interval_seconds=1.0)
        does |= {"loads": 2.0} | ({"sickens": 25.0} if more["spread"] == "any" else {})
    if more["port"] and more["replicas"] == 1:
        more["drain_timeout_seconds"] = 8.0
        does["streams"] = 5.0 if more["spread"] == "any" else 60.0
    return with_command(service(name, **more), **does)


def draw_program(chance: random.Random) -> dict[str, float]:
    """Draw a service's behaviour. Most keep running."""
    if chance.random() < 0.2:
        return {"ready": 0.1, "lasts": chance.choice((5.0, 20.0)), "code": 1}
    return {"ready": chance.choice((0.1, 1.0, 4.0))}


def with_command(spec: JobSpec, **does: float) -> JobSpec:
    return replace(spec, argv=command(**does))
