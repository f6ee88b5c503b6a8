"""Services on several nodes, on a full simulated cluster with yields, drains, updates, crashes and partitions.

Invariants, in addition to the simulator's checks, which include that the log never has part of a group:

- No node lists a group of which a rank has ended, once it has that rank's latest record.
- A group that cannot start holds no GPU: when all is calm, every instance runs, and nothing that waits would fit.
"""

import math
from random import Random

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster.commands import DrainNode, RestartReplicas, ScaleJob, StopReplica, UncordonNode, UpdateJob
from gpulayer.core.placement.plan import plan
from gpulayer.core.views.gossiped_jobs import known_jobs
from gpulayer.model.ids import AttemptId, JobId, ReplicaId
from gpulayer.model.nodes.node_view import NodeView, Table
from gpulayer.model.serving.gateway import ServiceLoad
from gpulayer.wire.peer.messages import LoadReported
from tests.core.cluster.states import batch, service, submit
from tests.sim.clients import command_wanted
from tests.sim.faults import Partition
from tests.sim.users import with_command
from tests.sim.workloads import at_work, commit
from tests.suite import simulator_seeds

HOSTS = 5
STEP_SECONDS = 0.5
# Each host has two GPUs, and these models want twelve more than `fixed` leaves.
MODELS = {"big": (3, 2), "wide": (2, 2), "half": (2, 1), "small": (None, 2)}


class Scenario:
    def __init__(self, seed):
        self.working, self.random = at_work(f"groups/{seed}", HOSTS), Random(seed)
        self.asked_at, self.listed, self.healing = {}, set(), []
        self.working.wait_for(lambda: self.state.feature_level >= 2, 10.0)
        # These nodes have no packet filter, which a group that needs a key would wait for.
        options = {"lost_after_seconds": 5.0, "drain_timeout_seconds": 3.0, "expose": True, "public": True}
        specs = [service("fixed", nodes=2, gpus=1, replicas=self.random.choice((1, 2)), **options)]
        options |= {"min_replicas": 0, "max_replicas": 1, "max_wait_seconds": 3.0, "keep_warm": seed % 2 == 0}
        specs += [service(name, nodes=nodes, gpus=gpus, **options) for name, (nodes, gpus) in MODELS.items()]
        for spec in specs:
            commit(self.working, submit(with_command(spec, ready=0.5)))
        sweep = batch("sweep", gpus=1, completions=12, preemptible=True, priority=10, retry_max_attempts=100)
        commit(self.working, submit(with_command(sweep, lasts=8.0)))

    @property
    def state(self):
        deadline = self.working.now + 60.0
        while self.working.leading() is None:
            assert self.working.now < deadline, self.working.tail()
            self.run(STEP_SECONDS)
        return self.working.leading().machine.state

    def run(self, seconds):
        for _ in range(round(seconds / STEP_SECONDS)):
            for at, heal in list(self.healing):
                if at <= self.working.now:
                    self.healing.remove((at, heal))
                    heal()
            for process, obeying in self.working.obeying.items():
                if not process.has_ended:
                    self.report(obeying, self.look(obeying))
            self.working.run(STEP_SECONDS)

    def look(self, obeying):
        """Check the groups that a node lists against the processes, and return the jobs that it lists."""
        members = obeying.process.gossip.members()
        seen = [node for node, member in members.items() if member.state != "dead"]
        views = {
            node: NodeView(
                id=node, name=node, state="alive", age_seconds=0, facts=None, replicas=obeying.record(node).replicas
            )
            for node in seen
        }
        found = set()
        for job in known_jobs(Table(seen_by=obeying.node, nodes=views, leader=None)).values():
            for index, head in job.replicas.items():
                if head.reported.status.endpoint is not None:
                    found.add(job.id)
                    for rank in range(head.reported.ranks):
                        self.check_rank(views, AttemptId(ReplicaId(job.id, index + rank), head.attempt))
        self.listed |= found
        return found

    def check_rank(self, views, attempt):
        machine = next(each for each in self.working.machines if attempt in each.sandboxes)
        run, host = machine.sandboxes[attempt].last, self.working.hosts[machine.index]
        assert run is not None, f"{attempt} has not started, and its group is listed"
        owner, node = self.working.obeying.get(host.process), host.disk.node
        is_known = owner is not None and (node not in views or owner.record(node).replicas == views[node].replicas)
        has_ended = run.exit is not None and run.exit.ended_at_utc < self.working.now_utc - STEP_SECONDS
        assert not (has_ended and is_known), f"{attempt} has ended, and its group is listed"

    def report(self, obeying, listed):
        """Hold the requests for a model until it is listed."""
        now, loads = self.working.now, []
        for job in (JobId(f"j-{name}") for name in MODELS):
            if job in listed and self.asked_at.get(job, math.inf) < now - 1.0:
                del self.asked_at[job]
            held = int(job in self.asked_at and job not in listed)
            waited = now - self.asked_at[job] if held else 0.0
            load = {"in_flight": held, "held": held, "held_seconds": waited, "idle_seconds": 0.0 if held else None}
            loads.append(ServiceLoad(job=job, seconds=STEP_SECONDS, **load))
        if (led := self.working.leading()) is not None:
            obeying.send(led.host.disk.node, LoadReported(worker=0, loads=tuple(loads)))

    def ask(self, command):
        if (led := self.working.leading()) is not None:
            led.ask(lambda *more: command_wanted(command, *more), lambda _: None)

    def act(self):
        working, random, fixed = self.working, self.random, self.state.jobs["j-fixed"]
        host, later = random.choice(working.hosts), working.now + random.choice((3.0, 20.0))
        self.asked_at.setdefault(JobId(f"j-{random.choice(list(MODELS))}"), working.now)
        match random.choice(("crash", "crash", "drain", "partition", "power", "gpu", "update", "scale", "restart")):
            case "crash" if runs := [
                each for each in working.running() if each[1].is_alive and each[1].order.spec.nodes
            ]:
                machine, run = random.choice(runs)
                machine._end(machine.sandboxes[run.attempt], run, "itself", killed=True)
            case "drain":
                self.ask(DrainNode(node=host.disk.node, by_utc=random.choice((None, working.now_utc + 8.0))))
                self.healing.append((later, lambda: self.ask(UncordonNode(node=host.disk.node))))
            case "partition":
                side = frozenset(random.sample(range(HOSTS), random.choice((1, 2))))
                fault = Partition(at=0.0, seconds=0.0, sources=side, targets=frozenset(range(HOSTS)) - side)
                if not working.network.cuts:
                    fault.begin(working)
                    self.healing.append((later, lambda: fault.end(working)))
            case "power" if all(each.is_on for each in working.hosts) and not working.network.cuts:
                working.power_off(host)
                self.healing.append((later, lambda: working.start(host)))
            case "gpu":
                working.spoil_gpu(host, random.choice(("lost", "errors")))
                self.healing.append((later, lambda: working.spoil_gpu(host, "")))
            case "update":
                does = {"ready": random.choice((0.3, 0.7))} | (
                    {"lasts": 0.2, "code": 1} if random.random() < 0.3 else {}
                )
                spec = replace(with_command(fixed.spec, **does), env=(("AT", str(working.now)),))
                self.ask(UpdateJob(job=fixed.id, spec=spec, revision=fixed.revision, min_healthy_seconds=1.0))
            case "scale":
                self.ask(ScaleJob(job=fixed.id, replicas=random.choice((1, 2))))
            case "restart":
                index = random.randrange(len(fixed.replicas))
                commands = StopReplica(job=fixed.id, replica=index), RestartReplicas(job=fixed.id, replicas=(index,))
                self.ask(random.choice(commands))

    def trouble(self):
        state = self.state
        unclaimed = replace(state, jobs={id: replace(job, claims=()) for id, job in state.jobs.items()})
        if plan(unclaimed, {}).placements:
            return "something waits only for room that a group has claimed"
        return self.working.across.unwell()


@pytest.mark.full
@pytest.mark.randomized
@pytest.mark.parametrize("seed", simulator_seeds(gate=1, full=20))
def test_no_partial_group_is_listed_and_no_group_that_cannot_start_holds_a_gpu(seed):
    scenario = Scenario(seed)
    working = scenario.working
    scenario.run(5.0)
    for _ in range(14):
        scenario.act()
        scenario.run(scenario.random.choice((0.5, 2.0, 6.0)))
    while scenario.healing:
        scenario.run(1.0)
    scenario.run(5.0)
    scenario.asked_at.clear()
    for host in working.hosts:
        scenario.ask(UncordonNode(node=host.disk.node))
    deadline = working.now + 150.0
    while trouble := scenario.trouble():
        assert working.now < deadline, f"{trouble}\n{working.tail()}"
        scenario.run(1.0)
    # A model on two half nodes fits beside `fixed`, if the others yield.
    scenario.listed.clear()
    scenario.asked_at["j-half"], deadline = working.now, working.now + 150.0
    while "j-half" not in scenario.listed:
        assert working.now < deadline, f"a request starves: {scenario.state.jobs['j-half']}"
        scenario.run(1.0)
    working.across.check_log(working.promises.whole_log(scenario.state))
