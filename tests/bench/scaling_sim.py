"""Simulate a service's replicas under an autoscaling policy, for bench_autoscaling.py.

- A replica serves `slots` requests at a time and queues the others. A request's wait ends when it gets a slot.
- As in the gateway, a request goes at once to the ready replica with the fewest requests, and is held only if none is
  ready. A replica takes held requests up to the policy's target. While others are starting, new requests queue behind
  the held ones; afterwards each pushes out the oldest. With `shared_queue`, every request waits for a free slot.
- A replica costs GPU time from its order, through its start, until its last request has ended.
- The service has one ready replica when the first request arrives. The policy gets one report per second.
"""

import heapq
import itertools
import math
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from gpulayer.core.base import Tick
from gpulayer.core.cluster.apply import Accepted, apply
from gpulayer.core.cluster.commands import Command, CommitPlan, LogEntry, Placement, ReplicaReleased
from gpulayer.core.leader.core import StateAdvanced
from gpulayer.core.leader.nodes.node_reports import node_report
from gpulayer.core.leader.services.autoscaler import Autoscaler, AutoscalerEvent, LoadObserved
from gpulayer.gateway.replicas.service import HELD_MAX, STALLED_SECONDS
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.jobs.replicas.replica import ReplicaStatus
from gpulayer.model.scheduling.autoscaling import TARGET_CONCURRENCY
from gpulayer.model.serving.gateway import ServiceLoad
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.units import Instant
from tests.core.cluster.states import admit, service, submit

JOB, NODE = JobId("j-web"), NodeId("n-n1")
HOLD_SECONDS = 600.0


class Request(NamedTuple):
    at: float
    seconds: float


class Model(NamedTuple):
    start_seconds: float
    slots: int = 8
    max_replicas: int = 32
    shared_queue: bool = False


class Result(NamedTuple):
    p95_wait: float
    gpu_seconds: float
    starts: int


class Policy(Protocol):
    target: int
    """The configured requests per replica."""

    def count(self, now: int, load: ServiceLoad, size: int, ready: frozenset[int]) -> int:
        """Return the wanted number of replicas. `ready` has the indexes of those that serve."""
        ...


@dataclass(slots=True)
class _Replica:
    ordered_at: float
    ready_at: float
    slots_free_at: list[float] = field(default_factory=list)
    in_flight: int = 0


class _Fleet:
    def __init__(self, model: Model, target: int) -> None:
        self.model, self.target = model, target
        self.progress_at = 0.0
        self.replicas = {0: _Replica(-model.start_seconds, 0.0, [0.0] * model.slots)}
        self.ready = list(self.replicas.values())
        self.held: deque[Request] = deque()
        self.ends: list[tuple[float, int, float, _Replica]] = []
        self.waits: list[float] = []
        self.gpu_seconds, self.starts = 0.0, 0

    @property
    def expects_more(self) -> bool:
        return len(self.ready) < len(self.replicas)

    def arrive(self, request: Request) -> None:
        is_queued = self.expects_more and 0 < len(self.held) < HELD_MAX
        self.held.append(request)
        if self.ready and not is_queued and not self.model.shared_queue:
            self._send(min(self.ready, key=lambda each: each.in_flight), request.at)

    def dispatch(self, now: float) -> None:
        """Send the held requests that may leave."""
        while self.held and self.ready:
            replica = min(self.ready, key=lambda each: each.in_flight)
            is_stalled = not self.expects_more and now - self.progress_at >= STALLED_SECONDS
            if replica.in_flight < (self.model.slots if self.model.shared_queue else self.target):
                self.progress_at = now
            elif self.model.shared_queue or not (is_stalled or now - self.held[0].at >= HOLD_SECONDS):
                return
            self._send(replica, now)

    def _send(self, replica: _Replica, now: float) -> None:
        request = self.held.popleft()
        began = max(now, replica.slots_free_at[0])
        heapq.heapreplace(replica.slots_free_at, began + request.seconds)
        replica.in_flight += 1
        self.waits.append(began - request.at)
        heapq.heappush(self.ends, (began + request.seconds, len(self.waits), now, replica))

    def resize(self, size: int, now: float) -> None:
        """Stop starting replicas first and then the highest indexes, like the product."""
        replicas = self.replicas
        while len(replicas) > size:
            stopped = replicas.pop(max(replicas, key=lambda index: (replicas[index].ready_at > now, index)))
            self.gpu_seconds += max(now, *stopped.slots_free_at) - stopped.ordered_at
        while len(replicas) < size:
            index = next(each for each in itertools.count() if each not in replicas)
            replicas[index] = _Replica(now, now + self.model.start_seconds, [0.0] * self.model.slots)
            self.starts += 1
        self.ready = [each for each in replicas.values() if each.ready_at <= now]


def simulate(requests: Sequence[Request], model: Model, policy: Policy) -> Result:
    """Replay requests, which are sorted by arrival, until all have ended."""
    fleet, coming = _Fleet(model, policy.target), deque(requests)
    now, at, last_end = 0, 0.0, None
    while coming or fleet.held or fleet.ends:
        now += 1
        arrived = completed = 0
        request_seconds = service_seconds = 0.0
        while True:
            arrival, end = coming[0].at if coming else math.inf, fleet.ends[0][0] if fleet.ends else math.inf
            then, at = at, min(arrival, end, now)
            request_seconds += (len(fleet.held) + len(fleet.ends)) * (at - then)
            if at == end:
                last_end, _, sent_at, replica = heapq.heappop(fleet.ends)
                replica.in_flight -= 1
                completed, service_seconds = completed + 1, service_seconds + end - sent_at
            elif at == arrival:
                fleet.arrive(coming.popleft())
                arrived += 1
            else:
                break
            fleet.dispatch(at)
        in_flight = len(fleet.held) + len(fleet.ends)
        load = ServiceLoad(
            job=JOB,
            seconds=1.0,
            in_flight=in_flight,
            held=len(fleet.held),
            request_seconds=request_seconds,
            arrived=arrived,
            completed=completed,
            service_seconds=service_seconds,
            idle_seconds=0.0 if in_flight else None if last_end is None else now - last_end,
        )
        ready = frozenset(index for index, each in fleet.replicas.items() if each.ready_at <= now)
        fleet.resize(min(policy.count(now, load, len(fleet.replicas), ready), model.max_replicas), now)
        fleet.dispatch(now)
    fleet.resize(0, now)
    return Result(sorted(fleet.waits)[math.ceil(0.95 * len(fleet.waits)) - 1], fleet.gpu_seconds, fleet.starts)


# --- policies ---------------------------------------------------------------------------------------------------------


class Gpulayer:
    """The product's autoscaler, whose commands are applied to a real cluster state."""

    def __init__(self, model: Model, target: int | None, delay: float | None) -> None:
        self.target = target or TARGET_CONCURRENCY
        self._now = Instant(-model.start_seconds)
        self._core, self._state = Autoscaler(self._now, self._now), ClusterState()
        self._ready: frozenset[int] = frozenset()
        scaling = {"min_replicas": 0, "max_replicas": model.max_replicas, "target_concurrency": target}
        self._commit(admit("n1"))
        self._commit(submit(service(expose=True, spread="any", scale_down_after_seconds=delay, **scaling)))
        self._now = Instant(0.0)
        self._report(frozenset((0,)))
        self._step(Tick())

    def count(self, now: int, load: ServiceLoad, size: int, ready: frozenset[int]) -> int:
        self._now = Instant(now)
        if ready != self._ready:
            self._report(ready)
        self._step(LoadObserved(node=NODE, worker=0, loads=(load,)))
        self._step(Tick())
        return self._state.jobs[JOB].size

    def _report(self, ready: frozenset[int]) -> None:
        self._ready = ready
        placed = (replica.assignment for replica in self._state.jobs[JOB].wanted if replica.index in ready)
        statuses = {copy.id: ReplicaStatus(attempt=copy.id, state="ready") for copy in placed if copy is not None}
        self._step(node_report(NODE, None, statuses, is_alive=True))

    def _step(self, event: AutoscalerEvent) -> None:
        for proposal in self._core.step(event, self._now):
            self._commit(proposal.command)

    def _commit(self, command: Command) -> None:
        """Apply a command, then release the stopped replicas and place the new ones."""
        self._apply(command)
        for replica in self._state.jobs[JOB].replicas if JOB in self._state.jobs else ():
            for copy in replica.others:
                self._apply(ReplicaReleased(job=JOB, replica=replica.index, attempt=copy.attempt))
            if replica.assignment is None and not replica.retired:
                placed = Placement(job=JOB, revision=1, replica=replica.index, attempt=replica.attempts + 1, node=NODE)
                self._apply(CommitPlan(based_on=self._state.index, placements=(placed,)))
        self._step(StateAdvanced(state=self._state))

    def _apply(self, command: Command) -> None:
        applied = apply(self._state, LogEntry(index=self._state.index + 1, term=1, at_utc=self._now, command=command))
        assert isinstance(applied.result, Accepted), applied.result
        self._state = applied.state


class Knative:
    """Knative's pod autoscaler: a 60 s window, a 6 s panic window, and the maximum over `scale-down-delay`."""

    def __init__(self, model: Model, target: int | None, delay: float | None) -> None:
        self.target, self._delay = target or model.slots, delay or 0.0
        self._window: deque[float] = deque(maxlen=60)
        self._panic_until, self._panic_count = -math.inf, 0
        self._wanted_at: dict[int, int] = {}

    def count(self, now: int, load: ServiceLoad, size: int, ready: frozenset[int]) -> int:
        self._window.append(load.request_seconds)
        if now % 2 and (size or not load.in_flight):
            return size
        recent, serving = list(self._window)[-6:], max(1, len(ready))
        stable = math.ceil(sum(self._window) / len(self._window) / (0.7 * self.target))
        urgent = math.ceil(sum(recent) / len(recent) / (0.7 * self.target))
        if urgent >= 2 * serving:
            self._panic_until = now + 60
        self._panic_count = max(self._panic_count, stable, urgent) if now <= self._panic_until else 0
        self._wanted_at[max(stable, self._panic_count, serving // 2)] = now
        return max(count for count, at in self._wanted_at.items() if at >= now - self._delay)


class RayServe:
    """Ray Serve's policy: a 30 s window, up after 30 s in a row, down after `downscale_delay_s` in a row."""

    def __init__(self, model: Model, target: int | None, delay: float | None) -> None:
        self.target, self._delay = target or model.slots, 600.0 if delay is None else delay
        self._window: deque[float] = deque(maxlen=30)
        self._seconds_above = self._seconds_below = 0

    def count(self, now: int, load: ServiceLoad, size: int, ready: frozenset[int]) -> int:
        self._window.append(load.request_seconds)
        if not ready:
            return max(size, min(1, load.in_flight))
        wanted = math.ceil(sum(self._window) / len(self._window) / self.target)
        self._seconds_above = self._seconds_above + 1 if wanted > size else 0
        self._seconds_below = self._seconds_below + 1 if wanted < size else 0
        if self._seconds_above <= 30 and self._seconds_below <= self._delay:
            return size
        self._seconds_above = self._seconds_below = 0
        return max(wanted, 1) if size > 1 else wanted
