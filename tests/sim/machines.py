"""Simulate a host's shims and their processes, which outlive the daemon but not the host.

A run's behaviour is encoded in its command (see `command`), so a job behaves alike on every host. Time is
CLOCK_BOOTTIME: it advances during a suspend, although processes do not run.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import lru_cache, partial
from random import Random
from typing import TYPE_CHECKING

from gpulayer.core.orders.lease import lease_until
from gpulayer.core.replica.drain import timeout_of
from gpulayer.core.replica.health import Health
from gpulayer.core.replica.messages import (
    AttemptEvent,
    CheckReported,
    ConnectionsCounted,
    Discard,
    FoundAttempt,
    FoundRun,
    ListenerFound,
    Order,
    PullNext,
    ReplicaEffect,
    ReplicaEvent,
    RunExited,
    RunStarted,
    SetCheck,
    SetHold,
    StartFailed,
    StartRefused,
    StartRun,
    StopRun,
    TreeGone,
    WatchConnections,
)
from gpulayer.model.ids import AttemptId
from gpulayer.model.jobs.replicas.replica import Exit
from gpulayer.model.jobs.services.check import CheckResult, CheckStage
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.units import MILLI, Instant

if TYPE_CHECKING:
    from tests.sim.images import Engine
    from tests.sim.workload_run import Working

PORTS = 20000
# Time to fork a shim and sync the run's marker.
EXEC_SECONDS = 0.03
# From the exit of a run's first process to that of its last.
REST_SECONDS = 0.01
KILL_SECONDS = 0.01
PROBE_SECONDS = 0.01
ASLEEP_LOOKS_SECONDS = 0.05


@dataclass(frozen=True, slots=True, kw_only=True)
class Program:
    """A command's behaviour: the seconds until it listens, until it exits, and until it obeys a signal."""

    ready: float = 0.2
    lasts: float = math.inf
    code: int = 0
    flaky: float = 0.0
    """The probability that a run exits with code 1 instead."""
    stops: float = 0.05
    loads: float = 0.0
    """Its health check passes from this age on, until the age `sickens`."""
    sickens: float = math.inf
    streams: float = 0.0
    """For how long a connection stays open after its drain has begun."""


def command(**does: float) -> tuple[str, ...]:
    """Encode a Program, as in `command(ready=2.0, lasts=30.0)`."""
    return ("run", *(f"{key}={value!r}" for key, value in does.items()))


@lru_cache(maxsize=1000)
def _program(argv: tuple[str, ...]) -> Program:
    given = {key: float(value) for key, _, value in (word.partition("=") for word in argv[1:])}
    return Program(**given | {"code": int(given.get("code", 0))})  # type: ignore[arg-type]


@dataclass(slots=True, eq=False)
class Execution:
    """One run: its process and its shim's notes."""

    order: Order
    start: StartRun
    pid: int
    port: int | None
    began_at: float
    began_at_utc: float
    is_alive: bool = True
    is_gone: bool = False
    exit: Exit | None = None
    stopping: str = ""
    kill_at: float = math.inf
    health: Health | None = None
    """Belongs to the daemon, and ends with it."""
    saved_stage: CheckStage = "starting"
    draining_since: float | None = None
    connected_until: float = -math.inf
    """The end of the last request that a simulated gateway has sent to it."""

    @property
    def attempt(self) -> AttemptId:
        return self.order.assignment.id

    @property
    def program(self) -> Program:
        return _program(self.order.spec.argv)


@dataclass(slots=True, eq=False)
class Sandbox:
    """One attempt's directory, which is kept after its runs end."""

    has_shim: bool = False
    starting: Order | None = None
    """The assignment whose GPUs are locked but whose program has not been executed yet."""
    last: Execution | None = None
    lease_until: float = math.inf
    boot: int = 0
    runs: int = 0


@dataclass(slots=True, eq=False)
class Machine:
    """One host. `tell` delivers to the current daemon, if there is one."""

    working: Working
    index: int
    boot: int = 1
    sandboxes: dict[AttemptId, Sandbox] = field(default_factory=dict)
    leased_since: float = -math.inf
    """Held by the daemon, and lost with it."""
    tell: Callable[[AttemptEvent], None] | None = None
    engine: Engine | None = None
    _pid: int = 1000

    @property
    def name(self) -> str:
        return f"h{self.index}"

    @property
    def uptime(self) -> float:
        return self.working.hosts[self.index].clock.rate * self.working.now

    @property
    def is_awake(self) -> bool:
        return self.working.hosts[self.index].is_on

    def running(self) -> list[Execution]:
        """Return the runs that still have a process."""
        return [box.last for box in self.sandboxes.values() if box.last is not None and not box.last.is_gone]

    def lose_power(self) -> None:
        self.boot += 1
        for box in self.sandboxes.values():
            box.has_shim = False
            if box.last is not None:
                box.last.is_alive, box.last.is_gone = False, True

    def _after(self, seconds: float, call: Callable[[], None]) -> None:
        """Schedule a call that happens only if the host stays up."""
        self.working.timeline.after(seconds, self._in_boot, self.boot, call)

    def _in_boot(self, boot: int, call: Callable[[], None]) -> None:
        if boot != self.boot:
            return
        if not self.is_awake:
            self.working.timeline.after(ASLEEP_LOOKS_SECONDS, self._in_boot, boot, call)
            return
        call()

    def _say(self, attempt: AttemptId, event: ReplicaEvent) -> None:
        if self.tell is not None:
            self.tell(AttemptEvent(attempt=attempt, event=event))

    # --- for the daemon -------------------------------------------------------------------------------------------

    def find(self) -> tuple[FoundAttempt, ...]:
        """Return the attempts that a starting daemon finds, and report the listening runs again."""
        for run in self.running():
            run.health = None
            self._listen(run)
        return tuple(self._found(attempt, box) for attempt, box in sorted(self.sandboxes.items()))

    def _found(self, attempt: AttemptId, box: Sandbox) -> FoundAttempt:
        last = box.last
        if last is None:
            return FoundAttempt(attempt=attempt, shim_alive=box.has_shim, first_started_seconds_ago=None, last=None)
        exit = last.exit
        if exit is None and not last.is_alive:
            exit = Exit(run=last.start.run, ended_by="interrupted", ended_at_utc=self.working.now_utc)
        run = FoundRun(
            run=last.start.run,
            pid=last.pid,
            port=last.port,
            started_at_utc=last.began_at_utc,
            started_seconds_ago=self.uptime - last.began_at,
            restarts=last.start.restarts,
            failures=last.start.failures,
            restart_serial=last.start.restart_serial,
            alive=last.is_alive,
            exit=exit,
            gone=last.is_gone,
            stopping=last.stopping if last.is_alive else "",
            check_stage=last.saved_stage,
            draining_seconds=0.0 if last.draining_since is None else self.uptime - last.draining_since,
        )
        ago = self.uptime - last.began_at if box.boot == self.boot else None
        return FoundAttempt(attempt=attempt, shim_alive=box.has_shim, first_started_seconds_ago=ago, last=run)

    def renew_leases(self, since: float) -> None:
        self.leased_since = since
        for box in self.sandboxes.values():
            if box.last is not None and box.last.is_alive:
                self._set_lease(box, box.last.order, None)

    def perform(self, attempt: AttemptId, order: Order | None, effect: ReplicaEffect, *, is_withdrawn: bool) -> None:
        match effect:
            case StartRun() if self.engine is not None and order is not None and order.spec.image is not None:
                self.engine.provide(attempt, effect, partial(self._start, attempt, order, effect))
            case PullNext(image=image) if self.engine is not None and attempt in self.sandboxes:
                self.engine.pull_next(attempt, image)
            case StartRun():
                self._start(attempt, order, effect, is_withdrawn)
            case StopRun():
                self._check_drained(attempt, order)
                self._stop(attempt, effect)
            case SetHold(run=run, held=False):
                self._say(attempt, TreeGone(run=run))
            case SetCheck():
                self._set_check(attempt, effect)
            case WatchConnections():
                self._watch_connections(attempt, effect)
            case Discard():
                box = self.sandboxes.get(attempt)
                if box is not None:
                    if box.last is not None and not box.last.is_gone:
                        self._end(box, box.last, "stop:discarded", killed=True)
                    box.has_shim = False
            case _:
                pass

    # --- runs -----------------------------------------------------------------------------------------------------

    def _start(self, attempt: AttemptId, order: Order | None, start: StartRun, is_withdrawn: bool) -> None:
        box = self.sandboxes.get(attempt)
        if order is not None and box is not None and self._has_begun(box, start):
            return
        if order is None or is_withdrawn or (box is not None and box.last is not None and not box.last.is_gone):
            self._fail(attempt, start, "cancelled" if is_withdrawn else "spawn_failed")
            return
        held = self._held(without=attempt)
        if any(held.get(share.uuid, 0) + share.milli > MILLI for share in order.assignment.devices):
            reason = Reason(code="device_unavailable", text="another replica holds it")
            self._say(attempt, StartRefused(run=start.run, reason=reason))
            return
        if box is None:
            box = self.sandboxes[attempt] = Sandbox()
        box.has_shim, box.starting = True, order
        self._set_lease(box, order, self.uptime if start.run == 1 else None)
        self._after(EXEC_SECONDS, partial(self._execute, box, order, start))

    def _held(self, without: AttemptId) -> dict[str, int]:
        held: dict[str, int] = {}
        starting = [box.starting for box in self.sandboxes.values() if box.starting is not None and box.has_shim]
        for order in [*starting, *(run.order for run in self.running())]:
            if order.assignment.id != without:
                for share in order.assignment.devices:
                    held[share.uuid] = held.get(share.uuid, 0) + share.milli
        return held

    def _execute(self, box: Sandbox, order: Order, start: StartRun) -> None:
        disk = self.working.disk_of(self.index)
        attempt = order.assignment.id
        if not box.has_shim:
            return  # released meanwhile
        if disk.is_hung:
            self._after(ASLEEP_LOOKS_SECONDS, partial(self._execute, box, order, start))
            return
        box.starting = None
        if self._has_begun(box, start):
            return
        if disk.fails or box.lease_until <= self.uptime:
            self._fail(attempt, start, "disk_full" if disk.fails else "spawn_failed")
            return
        self._pid += 1
        port = PORTS + self._pid if order.spec.kind == "service" and order.spec.port else None
        run = Execution(order, start, self._pid, port, self.uptime, self.working.now_utc)
        box.last, box.boot, box.runs = run, self.boot, box.runs + 1
        self.working.across.executed(self, run)
        if self.engine is not None and order.spec.image is not None:
            self.engine.executed(attempt)
        self._say(attempt, RunStarted(run=start.run, pid=run.pid, port=port, at_utc=run.began_at_utc))
        self._listen(run)
        if run.program.lasts != math.inf:
            self._after(run.program.lasts, partial(self._end, box, run, "itself"))

    def _has_begun(self, box: Sandbox, start: StartRun) -> bool:
        """Return whether a daemon that was then killed has already started this run, which the next one adopts."""
        run = box.last
        if run is None or run.start.run != start.run:
            return False
        self._say(run.attempt, RunStarted(run=start.run, pid=run.pid, port=run.port, at_utc=run.began_at_utc))
        self._listen(run)
        if run.exit is not None:
            self._say(run.attempt, RunExited(exit=run.exit))
        if run.is_gone:
            self._say(run.attempt, TreeGone(run=start.run))
        return True

    def _fail(self, attempt: AttemptId, start: StartRun, code: str) -> None:
        reason = Reason(code=code, text="nothing was executed")
        self._say(attempt, StartFailed(run=start.run, reason=reason, at_utc=self.working.now_utc))

    def _listen(self, run: Execution) -> None:
        """Start listening, and tell the current daemon."""
        if run.port is not None:
            wait = max(0.0, run.began_at + run.program.ready - self.uptime)
            self._after(wait + 0.01, partial(self._has_listener, run))

    def _has_listener(self, run: Execution) -> None:
        if run.is_alive and not run.stopping:
            self._say(run.attempt, ListenerFound(run=run.start.run, at_utc=self.working.now_utc))

    def _stop(self, attempt: AttemptId, stop: StopRun) -> None:
        box = self.sandboxes.get(attempt)
        run = box.last if box is not None else None
        if box is None or run is None or run.start.run != stop.run:
            self._say(attempt, TreeGone(run=stop.run))
        elif not run.is_gone:
            grace = 0.0 if stop.signal == "KILL" else stop.grace_seconds
            self._signal(box, run, stop.why, self.uptime + grace)

    def _signal(self, box: Sandbox, run: Execution, why: str, kill_at: float) -> None:
        """Signal a run. A second stop may shorten the grace period but not extend it."""
        if not run.is_alive or kill_at >= run.kill_at:
            return
        if not run.stopping:
            run.stopping = why
            self._after(run.program.stops, partial(self._end, box, run, f"stop:{why}"))
        run.kill_at = kill_at
        wait = max(0.0, kill_at - self.uptime) + KILL_SECONDS
        self._after(wait, partial(self._end, box, run, f"stop:{why}", killed=True))

    def _end(self, box: Sandbox, run: Execution, by: str, *, killed: bool = False) -> None:
        if not run.is_alive:
            return
        run.is_alive = False
        by = f"stop:{run.stopping}" if run.stopping else by
        is_flaky = Random(f"{run.attempt} {run.began_at}").random() < run.program.flaky
        run.exit = Exit(
            run=run.start.run,
            code=None if killed else (run.program.code or int(is_flaky)) if by == "itself" else 0,
            signal=9 if killed else None,
            ended_by=by,
            ended_at_utc=self.working.now_utc,
            uptime_seconds=self.uptime - run.began_at,
        )
        self._say(run.attempt, RunExited(exit=run.exit))
        self._after(REST_SECONDS, partial(self._be_gone, run))

    def _be_gone(self, run: Execution) -> None:
        if not run.is_gone:
            run.is_gone = True
            self._say(run.attempt, TreeGone(run=run.start.run))

    # --- drains ---------------------------------------------------------------------------------------------------

    def _watch_connections(self, attempt: AttemptId, effect: WatchConnections) -> None:
        run = self.sandboxes[attempt].last
        if run is not None and run.start.run == effect.run:
            if run.draining_since is None:
                run.draining_since = self.uptime
            self._after(effect.after_seconds, partial(self._count_connections, run))

    def _streams_for(self, run: Execution) -> float:
        if run.draining_since is None:
            return 0.0
        return max(run.draining_since + run.program.streams, run.connected_until) - self.uptime

    def _check_drained(self, attempt: AttemptId, order: Order | None) -> None:
        """Assert that a stop cuts no stream before the drain timeout."""
        run = self.sandboxes[attempt].last if attempt in self.sandboxes else None
        if order is not None and run is not None and run.is_alive and run.draining_since is not None:
            is_due = self.uptime + 1e-6 >= run.draining_since + timeout_of(order)
            assert is_due or self._streams_for(run) <= 0, f"{attempt} was stopped in mid-stream"

    def _count_connections(self, run: Execution) -> None:
        if run.is_alive and not run.stopping:
            left = self._streams_for(run)
            self._say(run.attempt, ConnectionsCounted(run=run.start.run, count=int(left > 0)))
            if left > 0:
                self._after(left + PROBE_SECONDS, partial(self._count_connections, run))

    # --- health checks --------------------------------------------------------------------------------------------

    def _set_check(self, attempt: AttemptId, effect: SetCheck) -> None:
        run = self.sandboxes[attempt].last
        if run is not None and run.start.run == effect.run:
            run.health = None if effect.check is None else Health(effect.check, effect.stage, Instant(self.uptime))
            if run.health is not None:
                run.saved_stage = effect.stage
                self._after(PROBE_SECONDS, partial(self._probe, run, run.health))

    def _probe(self, run: Execution, health: Health) -> None:
        if run.health is not health or self.tell is None:
            return
        now, age = Instant(self.uptime), self.uptime - run.began_at
        passed = run.is_alive and run.program.loads <= age < run.program.sickens and health.check.path != "/wrong"
        result = CheckResult(passed=passed, at_utc=self.working.now_utc, latency_seconds=0.0, summary=f"{passed=}")
        if health.finish(health.begin(now), result, now):
            run.saved_stage = health.status.stage
            self._say(run.attempt, CheckReported(run=run.start.run, check=health.check, status=health.status))
        self._after(health.deadline - now, partial(self._probe, run, health))

    # --- leases ---------------------------------------------------------------------------------------------------

    def _set_lease(self, box: Sandbox, order: Order, first_start_at: float | None) -> None:
        length = order.spec.stop_after_seconds
        if length is None:
            return
        box.lease_until = lease_until(length, leased_since=self.leased_since, first_start_at=first_start_at)
        # A shim waits by its own clock, which may be slow.
        seconds = max(0.0, box.lease_until - self.uptime) / self.working.hosts[self.index].clock.rate
        self._after(seconds, partial(self._look_at_lease, box))

    def _look_at_lease(self, box: Sandbox) -> None:
        run = box.last
        if run is not None and run.is_alive and not run.stopping and box.lease_until <= self.uptime + 1e-6:
            self._signal(box, run, "lease_expired", box.lease_until + run.order.spec.stop_grace_seconds)
