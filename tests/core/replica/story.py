"""Drive one replica's lifecycle, event by event."""

from typing import Any

from gpulayer.core.base import Tick
from gpulayer.core.replica import life_status, lifecycle
from gpulayer.core.replica.messages import (
    Announce,
    FoundAttempt,
    FoundRun,
    ListenerFound,
    Order,
    ReplicaEffect,
    ReplicaEvent,
    RunExited,
    RunStarted,
    TreeGone,
)
from gpulayer.model.ids import JobId, NodeId, ReplicaId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.replicas.replica import Assignment, Exit, ReplicaStatus
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.units import Instant

EPOCH_UTC = 1_700_000_000.0
CANCELLED = Reason(code="cancelled", text="cancelled by ann")


def service(**changes: Any) -> JobSpec:
    return JobSpec(kind="service", name="chat", argv=("serve",), **changes)


def batch(**changes: Any) -> JobSpec:
    return JobSpec(kind="batch", name="train", argv=("train",), restart="never", **changes)


def order(spec: JobSpec, *, serial: int = 0, outcome_known: bool = False, **assigned: Any) -> Order:
    replica = ReplicaId(JobId("j-aaaaaaaaaa"), 0)
    assignment = Assignment(
        replica=replica, attempt=1, node=NodeId("n-1"), revision=1, restart_serial=serial, **assigned
    )
    return Order(assignment=assignment, spec=spec, job_name=spec.name, outcome_known=outcome_known)


def found_run(**changes: Any) -> FoundRun:
    told: dict[str, Any] = dict(
        run=1,
        pid=100,
        port=20001,
        started_at_utc=EPOCH_UTC - 100.0,
        started_seconds_ago=100.0,
        restarts=0,
        failures=0,
        restart_serial=0,
        alive=True,
    )
    return FoundRun(**(told | changes))


class Story:
    """A lifecycle with a clock and a record of its effects."""

    def __init__(
        self,
        spec: JobSpec,
        *,
        found: FoundRun | None = None,
        shim_alive: bool = True,
        first_started_seconds_ago: float | None = None,
        has_host_rebooted: bool = False,
        **ordered: Any,
    ):
        self.order = order(spec, **ordered)
        self.now = 1000.0
        self.all: list[ReplicaEffect] = []
        self.started = self.now - (found.started_seconds_ago if found is not None else 0.0)
        if found is None:
            stepped = lifecycle.begin(self.order, Instant(self.now), advertise="10.0.0.5")
        else:
            attempt = FoundAttempt(
                attempt=self.order.assignment.id,
                shim_alive=shim_alive,
                first_started_seconds_ago=first_started_seconds_ago,
                last=found,
                has_host_rebooted=has_host_rebooted,
            )
            stepped = lifecycle.adopt(self.order, attempt, Instant(self.now), advertise="10.0.0.5")
        self.life, self.effects = stepped
        self.all += self.effects

    @property
    def utc(self) -> float:
        return EPOCH_UTC + self.now - 1000.0

    @property
    def status(self) -> ReplicaStatus:
        return life_status.status(self.life)

    def observe(self, *events: ReplicaEvent) -> list[ReplicaEffect]:
        """Deliver events and return their effects, which are also appended to `effects`."""
        self.effects = []
        for event in events:
            self.life, effects = lifecycle.step(self.life, event, Instant(self.now))
            self.effects += effects
        self.all += self.effects
        return self.effects

    def wait(self, seconds: float) -> list[ReplicaEffect]:
        """Advance time, with a Tick at each deadline."""
        until, effects = self.now + seconds, []
        while (due := lifecycle.deadline(self.life)) <= until:
            self.now = max(self.now, due)
            effects += self.observe(Tick())
        self.now = until
        self.effects = effects
        return effects

    def asked[E](self, kind: type[E]) -> list[E]:
        return [effect for effect in self.effects if isinstance(effect, kind)]

    def announced(self) -> list[str]:
        return [effect.kind for effect in self.effects if isinstance(effect, Announce)]

    def start(self, **changes: Any) -> None:
        """Report that the requested run has started."""
        run, self.started = self.life.run, self.now
        told: dict[str, Any] = dict(run=run, pid=100 + run, port=20000 + run, at_utc=self.utc)
        self.observe(RunStarted(**(told | changes)))

    def ready(self) -> None:
        self.start()
        self.observe(ListenerFound(run=self.life.run, at_utc=self.utc))

    def exit(self, code: int | None = None, *, after: float = 0.3, **changes: Any) -> list[ReplicaEffect]:
        """Report that the run's process exits `after` seconds from now."""
        self.now += after
        uptime = self.now - self.started
        ended = Exit(run=self.life.run, code=code, ended_at_utc=self.utc, uptime_seconds=uptime, **changes)
        return self.observe(RunExited(exit=ended))

    def gone(self) -> list[ReplicaEffect]:
        return self.observe(TreeGone(run=self.life.run))

    def crash(self, code: int | None = 1, **changes: Any) -> None:
        """Simulate a whole run: start, exit and TreeGone."""
        self.start()
        self.exit(code, **changes)
        self.gone()
