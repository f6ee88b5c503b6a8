"""More models than GPUs and a preemptible array, on simulated hosts whose leaders change and of which one is lost.

Invariants, in addition to the simulator's checks at each step, which include that no GPU is used twice:

- A stop cuts no request before the drain timeout.
- Nothing yields or is preempted unless a request is waiting, a model has never started, or the victim is only kept warm
  or has borrowed its room.
- Every request reaches a replica within the hold timeout.
"""

import math
from collections import Counter
from dataclasses import dataclass
from random import Random

import pytest

from gpulayer.core.cluster.apply import check
from gpulayer.core.cluster.commands import CommitPlan
from gpulayer.core.consensus.messages import TransferWanted
from gpulayer.core.leader.services.autoscaler import SETTLE_SECONDS
from gpulayer.model.ids import JobId
from gpulayer.model.serving.gateway import ServiceLoad
from gpulayer.wire.peer.messages import LoadReported
from tests.core.cluster.states import batch, service, submit
from tests.sim.machines import Execution
from tests.sim.processes import Host
from tests.sim.system_invariants import replayed, withdrawn
from tests.sim.users import with_command
from tests.sim.workloads import at_work, commit, is_given_up

# Three hosts have six GPUs.
MODELS = tuple(JobId(f"j-m{number}") for number in range(8))
STEP_SECONDS = 0.5
DRAIN_SECONDS = 15.0
HOLD_SECONDS = 120.0
# The last one outlasts a drain.
REQUEST_SECONDS = (0.5, 0.5, 2.0, 2.0, 6.0, 12.0, 40.0)
# A model that was woken keeps its place in the queue for a few seconds after its clients have left.
WANTED_SECONDS = SETTLE_SECONDS + 5.0


@dataclass(slots=True, eq=False)
class Request:
    job: JobId
    gateway: Host
    seconds: float
    arrived_at: float
    sent_at: float = math.inf
    ended_at: float = math.inf
    host: Host | None = None
    run: Execution | None = None


class Scenario:
    """Three hosts, each with a gateway that holds requests until a replica is ready, and loses some of its reports."""

    def __init__(self, seed: int) -> None:
        self.working, self.random = at_work(f"yields/{seed}", 3), Random(seed)
        self.requests: list[Request] = []
        self.open: list[Request] = []
        self.counts = Counter[str]()
        self._ended_at: dict[tuple[int, JobId], float] = {}
        # With the models' priority, the planner alone never preempts it.
        sweep = batch("sweep", gpus=1, completions=1000, preemptible=True, retry_max_attempts=10)
        commit(self.working, submit(with_command(sweep, lasts=20.0)))
        for job in MODELS:
            spec = service(
                job.removeprefix("j-"),
                gpus=1,
                expose=True,
                min_replicas=0,
                max_replicas=2,
                keep_warm=self.random.random() < 0.3,
                drain_timeout_seconds=DRAIN_SECONDS,
                hold_timeout_seconds=HOLD_SECONDS,
                scale_down_after_seconds=self.random.choice((10.0, 300.0)),
                max_wait_seconds=5.0,
            )
            commit(self.working, submit(with_command(spec, ready=self.random.choice((0.5, 2.0)))))

    def run(self, seconds: float, *, per_second: float) -> None:
        working = self.working
        for _ in range(round(seconds / STEP_SECONDS)):
            if self.random.random() < per_second * STEP_SECONDS:
                self.request(self.random.choice(MODELS))
            for request in list(self.open):
                self._advance(request)
            self._report()
            working.run(STEP_SECONDS)

    def request(self, job: JobId) -> None:
        gateway = self.random.choice([host for host in self.working.hosts if host.process is not None])
        request = Request(job, gateway, self.random.choice(REQUEST_SECONDS), self.working.now)
        self.requests.append(request)
        self.open.append(request)

    def change_leader(self) -> None:
        working = self.working
        working.wait_for(lambda: working.leading() is not None, 10.0)
        old = working.leading()
        if self.random.random() < 0.5:
            old.put(TransferWanted(id=working.next_id()))
        else:
            working.kill(old.host)
            self.run(1.0, per_second=1.0)
            working.start(old.host)

    def _advance(self, request: Request) -> None:
        now, run = self.working.now, request.run
        if not request.gateway.is_on or (request.host is not None and not request.host.is_on):
            self._end(request, "lost")
        elif run is None:
            assert now - request.arrived_at < HOLD_SECONDS, f"a request for {request.job} starves"
            self._send(request)
        elif not run.is_alive and (at := run.exit.ended_at_utc - self._utc_offset) < request.sent_at + request.seconds:
            assert run.draining_since is not None, f"{run.attempt} was stopped without a drain"
            assert at >= run.draining_since + DRAIN_SECONDS, f"{run.attempt} was stopped in mid-request"
            self._end(request, "cut at the drain timeout")
        elif now >= request.sent_at + request.seconds:
            self._end(request, "served")

    @property
    def _utc_offset(self) -> float:
        return self.working.now_utc - self.working.now

    def _send(self, request: Request) -> None:
        """Send a held request to a replica that the gateway's own node knows to be ready."""
        working = self.working
        obeying = working.obeying.get(request.gateway.process)
        if obeying is None:
            return
        listed = []
        for machine, run in working.running():
            host = working.hosts[machine.index]
            if run.attempt.replica.job == request.job and run.is_alive and not run.stopping:
                reported = obeying.record(host.disk.node).replicas.get(run.attempt)
                if reported is not None and reported.status.state == "ready":
                    listed.append((host, run))
        if listed:
            request.host, request.run = self.random.choice(listed)
            request.sent_at = working.now
            request.run.connected_until = max(request.run.connected_until, working.now + request.seconds)

    def _end(self, request: Request, result: str) -> None:
        request.ended_at = self._ended_at[request.gateway.index, request.job] = self.working.now
        self.open.remove(request)
        self.counts[result] += 1

    def _report(self) -> None:
        led = self.working.leading()
        for process, obeying in self.working.obeying.items():
            if led is not None and not process.has_ended and self.random.random() > 0.1:
                loads = tuple(self._load(process.host, job) for job in MODELS)
                obeying.send(led.host.disk.node, LoadReported(worker=0, loads=loads))

    def _load(self, gateway: Host, job: JobId) -> ServiceLoad:
        now, ended_at = self.working.now, self._ended_at.get((gateway.index, job))
        own = [each for each in self.open if each.gateway is gateway and each.job == job]
        held = [now - each.arrived_at for each in own if each.run is None]
        return ServiceLoad(
            job=job,
            seconds=STEP_SECONDS,
            in_flight=len(own),
            request_seconds=len(own) * STEP_SECONDS,
            arrived=sum(each.arrived_at == now for each in own),
            held=len(held),
            held_seconds=max(held, default=0.0),
            idle_seconds=0.0 if own else None if ended_at is None else now - ended_at,
            busy=tuple(sorted({each.run.attempt.replica.index for each in own if each.run is not None})),
        )

    def check_evictions(self) -> None:
        """Check every committed yield and preemption against the requests that were waiting then."""
        entries = self.working.promises.whole_log(self.working.leading().machine.state)
        for before, command, applied in replayed(entries):
            check(applied.state)
            victims = withdrawn(applied.state) - withdrawn(before)
            if not isinstance(command, CommitPlan):
                continue
            for clear in (each for each in command.clearings if victims.intersection(each.victims)):
                victims -= set(clear.victims)
                self.counts[clear.cause] += 1
                self.counts["preempted"] += any(each.replica.job == "j-sweep" for each in clear.victims)
                at = applied.state.time_utc - self._utc_offset
                is_wanted = any(
                    each.job == clear.job and each.arrived_at <= at <= min(each.sent_at, each.ended_at) + WANTED_SECONDS
                    for each in self.requests
                )
                is_first = clear.cause == "first_start" and not before.jobs[clear.job].attempts
                assert is_wanted or is_first, f"at {at:.1f} s, no request was waiting: {clear}"
            copies = (
                before.jobs[each.replica.job].replica(each.replica.index).instance(each.attempt) for each in victims
            )
            assert all(before.jobs[each.replica.job].scaling.spare or each.borrowed_from for each in copies), victims


@pytest.mark.full
@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.full) for seed in range(2, 7))])
def test_every_model_is_served_and_no_request_is_cut_while_leaders_change_and_a_host_is_lost(seed: int) -> None:
    scenario = Scenario(seed)
    working = scenario.working
    scenario.run(20.0, per_second=0.0)
    for _ in range(3):
        scenario.run(12.0, per_second=1.0)
        scenario.change_leader()
    scenario.run(5.0, per_second=1.0)
    lost = scenario.random.choice(working.hosts)
    working.power_off(lost)
    scenario.run(30.0, per_second=1.0)
    assert is_given_up(working, lost)
    working.start(lost)
    for job in MODELS:
        scenario.request(job)
    while scenario.open:
        scenario.run(1.0, per_second=0.0)
    scenario.run(WANTED_SECONDS + 5.0, per_second=0.0)
    scenario.check_evictions()
    working.across.check_log(working.promises.whole_log(working.leading().machine.state))
    assert {each.job for each in scenario.requests if each.run is not None} == set(MODELS)
    assert all(scenario.counts[each] for each in ("served", "requests", "max_wait", "preempted")), scenario.counts
