"""Simulated nodes that run a service through its updates."""

from dataclasses import dataclass, field

from msgspec.structs import replace

from gpulayer.core.base import Tick
from gpulayer.core.cluster.commands import (
    Command,
    ReplicaEnded,
    ReplicaReleased,
    UpdateJob,
)
from gpulayer.core.leader.core import Leader, LeaderEvent, StateAdvanced
from gpulayer.core.leader.nodes.node_reports import node_report
from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.replicas.replica import Exit, Outcome, ReplicaStatus
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.state.cluster import Job
from gpulayer.model.units import Instant
from tests.core.cluster.states import Cluster

STEP = 0.25


@dataclass
class Program:
    """The behaviour of one revision."""

    loads_for: float = 1.0
    crashes_after: float | None = None
    """Seconds after it becomes ready."""
    ends_for_good: bool = False
    exit_code: int = 3
    busy: tuple[int, ...] = ()
    """The replicas that are serving, but too busy to accept their daemon's probe."""


@dataclass
class Fleet:
    """A leader, its log, and nodes that follow orders immediately. An instance is ready once it has loaded."""

    cluster: Cluster
    programs: dict[str, Program]
    """Keyed by the command's first word."""
    now: float = 100.0
    leader: Leader = field(default_factory=Leader)
    since: dict[AttemptId, float] = field(default_factory=dict)
    ready: list[tuple[float, tuple[int, ...]]] = field(default_factory=list)
    """The ready count per original revision, recorded at each change."""
    commands: list[str] = field(default_factory=list)
    broken: set[AttemptId] = field(default_factory=set)
    withdrawn_at: dict[AttemptId, float] = field(default_factory=dict)

    def step(self, event: LeaderEvent) -> None:
        for wanted in self.leader.step(event, Instant(self.now)):
            self.do(wanted.command)

    def do(self, command: Command) -> None:
        self.commands.append(type(command).__name__)
        self.cluster.do(command, seconds_later=0.0)
        self.step(StateAdvanced(state=self.cluster.state))

    @property
    def job(self) -> Job:
        return self.cluster.job()

    def go(self, seconds: float) -> None:
        until = self.now + seconds
        while self.now < until:
            self.now += STEP
            self._work()
            if self.leader.deadline <= self.now:
                self.step(Tick())
            self.leader.check()

    def _work(self) -> None:
        for copy in [copy for replica in self.job.replicas for copy in replica.instances]:
            began = self.since.setdefault(copy.id, self.now)
            program = self.programs[self.job.spec_of(copy.revision).argv[0]]
            if copy.withdrawn is not None:
                drains_for = self.job.revisions.drain_seconds_of(copy.revision)
                if self.now < self.withdrawn_at.setdefault(copy.id, self.now) + drains_for:
                    continue
                if copy.id not in self.broken:
                    self.broken.add(copy.id)
                    how = Outcome(result="cancelled", reason=copy.withdrawn)
                    self.do(
                        ReplicaEnded(
                            job=self.job.id,
                            replica=copy.replica.index,
                            attempt=copy.attempt,
                            outcome=how,
                            released=False,
                        )
                    )
                else:
                    self.do(ReplicaReleased(job=self.job.id, replica=copy.replica.index, attempt=copy.attempt))
            elif program.crashes_after is not None and began + program.loads_for + program.crashes_after <= self.now:
                if program.ends_for_good and copy.id not in self.broken:
                    self.broken.add(copy.id)
                    result, code = ("failed", "exit_nonzero") if program.exit_code else ("succeeded", "exit_zero")
                    how = Outcome(result=result, reason=Reason(code=code, text=f"exit code {program.exit_code}"))  # type: ignore[arg-type]
                    self.do(
                        ReplicaEnded(
                            job=self.job.id,
                            replica=copy.replica.index,
                            attempt=copy.attempt,
                            outcome=how,
                            released=True,
                        )
                    )
                self.broken.add(copy.id)
        statuses: dict[NodeId, dict[AttemptId, ReplicaStatus]] = {node: {} for node in self.cluster.state.nodes}
        counts: dict[str, int] = {}
        for copy in [copy for replica in self.job.replicas for copy in replica.instances]:
            status = ReplicaStatus(attempt=copy.id, state="starting")
            argv = self.job.spec_of(copy.revision).argv[0]
            if copy.id in self.broken:
                why = Reason(code="exit_nonzero", text="exit code 3")
                status = replace(status, state="backing_off", reason=why, last_exit=Exit(run=1, code=3))
            elif self.since.get(copy.id, self.now) + self.programs[argv].loads_for <= self.now and not copy.withdrawn:
                status = replace(status, state="ready")
                if copy.replica.index in self.programs[argv].busy:
                    status = replace(status, state="unready", reason=Reason(code="too_busy"))
                counts[argv] = counts.get(argv, 0) + 1
            statuses[copy.node][copy.id] = status
        told = tuple(counts.get(name, 0) for name in self.programs)
        if not self.ready or self.ready[-1][1] != told:
            self.ready.append((self.now, told))
        for node, replicas in statuses.items():
            self.step(node_report(node, None, replicas, is_alive=True))

    def update(self, argv: str, **more: object) -> None:
        self.ready = self.ready[-1:]
        self.commands = []
        self.do(UpdateJob(job=self.job.id, spec=spec(argv, self.job.spec), revision=self.job.revision, **more))  # type: ignore[arg-type]

    @property
    def least(self) -> int:
        return min(sum(counts) for _, counts in self.ready)

    @property
    def runs(self) -> set[str]:
        return {self.job.spec_of(c.revision).argv[0] for r in self.job.replicas for c in r.instances if not c.withdrawn}


def spec(argv: str, like: JobSpec) -> JobSpec:
    return replace(like, argv=(argv,))
