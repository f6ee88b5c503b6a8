"""Let a GGUF model answer on a CPU while other work has its GPUs. Pure; runs on the leader.

    none ── a request is held, and no GPU is in sight ──> running ── the model is ready, or unused ──> none
    none ── the same, but no node has the memory ──> problem ── PROBLEM_SECONDS ──> none
    running ── the stand-in fails, or its memory is needed ──> problem

Gateways hold the model's requests unless it has a problem. A request that a route's fallback takes is not held, and so
starts nothing.

A *stand-in* is a separate job that runs the model's weights on a CPU. The model's `stand_in` record names that job, or
else the *problem* that prevents one. A gateway *holds* a request while the model has no ready replica. duties.py
proposes what `due` returns.

For example, a training has the only GPU when a request for llm arrives. After HELD_SECONDS, StartStandIn submits the
CPU job, and the gateways send llm's requests there. EndStandIn stops it once llm is ready on a GPU.
"""

from collections.abc import Iterator
from hashlib import sha256

from msgspec.structs import replace

from gpulayer.core.cluster.commands import EndStandIn, StartStandIn
from gpulayer.core.leader.jobs.duplicate_replicas import KNOWN_SECONDS
from gpulayer.core.leader.nodes.node_reports import NodeReported
from gpulayer.core.leader.scheduling.planning import Planning
from gpulayer.core.leader.services.readiness import Readiness
from gpulayer.core.placement.fitting.fit import Choice, fit, left_of
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.ids import JobId, NodeId, job_id
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.nodes.node import Node
from gpulayer.model.nodes.record import Load
from gpulayer.model.scheduling.autoscaling import Measurements, keep_seconds
from gpulayer.model.scheduling.guests import is_barred, tenure_of
from gpulayer.model.scheduling.pool import has_weights, jobs_in_the_way, lacks_room
from gpulayer.model.serving.stand_in import StandIn, cpu_sizes_of, stand_in_spec
from gpulayer.model.shared_map import differences
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.units import MILLI, NEVER, Instant

POLL_SECONDS = 0.5
# By then a plan has sought room for the model, and a gateway has passed the request to any fallback.
HELD_SECONDS = 2.0
# The room was free a moment ago, so a stand-in that waits longer has lost it.
QUEUE_SECONDS_MAX = 15.0
PROBLEM_SECONDS = 120.0
# A node reports its use of memory in steps of this size.
MEMORY_MARGIN_PERCENT = 10
# Further threads only wait for memory.
THREADS_MAX = 16

type _Command = StartStandIn | EndStandIn


class StandIns:
    def __init__(self, planning: Planning, readiness: Readiness) -> None:
        self.deadline: Instant = NEVER
        self._planning = planning
        self._traffic = planning.traffic
        self._readiness = readiness
        self._loads: dict[NodeId, Load] = {}
        self._watched: set[JobId] = set()
        """The stand-ins, and the models that have one or may need one."""

    def follow(self, before: ClusterState, state: ClusterState, now: Instant) -> None:
        """Process a newer state."""
        for old, new in differences(before.jobs, state.jobs):
            if new is not None and _needs_watching(new):
                self._watched.add(new.id)
            elif old is not None:
                self._watched.discard(old.id)
        if not self._watched:
            self.deadline = NEVER
        elif self.deadline == NEVER:
            self.deadline = now

    def observe(self, report: NodeReported, now: Instant) -> None:
        if report.is_alive and report.load is not None:
            self._loads[report.node] = report.load
        else:
            self._loads.pop(report.node, None)

    def due(self, state: ClusterState, now: Instant) -> list[_Command]:
        """Return at most one command, so that the next start knows which memory this one has taken."""
        if now < self.deadline:
            return []
        self.deadline = Instant(now + POLL_SECONDS)
        for id in sorted(self._watched):
            if (command := self._next(state, state.jobs[id], now)) is not None:
                return [command]
        return []

    def _next(self, state: ClusterState, job: Job, now: Instant) -> _Command | None:
        if job.stands_in_for is not None:
            model = state.jobs.get(job.stands_in_for)
            if model is None or model.stopping is not None:
                return EndStandIn(model=job.stands_in_for, job=job.id, text="its model has ended")
            return None
        if job.stand_in is not None:
            return self._end(state, job, job.stand_in, now)
        if self._would_be_refused(state, job, now):
            return self._start(state, job)
        return None

    # --- the start ------------------------------------------------------------------------------------------------

    def _would_be_refused(self, state: ClusterState, model: Job, now: Instant) -> bool:
        """Return whether a held request would probably time out before the model gets a GPU."""
        held_seconds = self._traffic.held_seconds(model.id, now)
        if held_seconds < HELD_SECONDS or model.claims or now < self._traffic.known_at + HELD_SECONDS:
            return False
        reservation = model.reservation
        hold_seconds = model.spec.hold_timeout_seconds
        if reservation is None or reservation.outlasts_hold or held_seconds >= hold_seconds / 2:
            return True
        start_by_utc = reservation.start_by_utc
        if start_by_utc is not None and start_by_utc <= self._planning.now_utc(now) + hold_seconds:
            return False
        # Other models take turns with it, and the planner has measured an array's tasks.
        return any(job.spec.kind == "batch" and job.tasks is None for job in jobs_in_the_way(state, model))

    def _start(self, state: ClusterState, model: Job) -> StartStandIn | None:
        nodes = sorted(self._able_nodes(state, model), key=lambda node: (-self._threads_on(node), node.name))
        nodes.sort(key=lambda node: tenure_of(state, model, node.name))
        if not nodes and not model.scaling.is_waking:
            return None  # its weights are still on their way
        id = job_id(sha256(f"{model.id} {state.index}".encode()).digest())
        command = StartStandIn(model=model.id, revision=model.revision, job=id)
        sizes = cpu_sizes_of(model.spec)
        for size in sizes:
            for node in nodes:
                try:
                    spec = stand_in_spec(model.spec, size, node=node.name, threads=self._threads_on(node))
                except InvalidRequest:  # an owner can edit the plan's record
                    return replace(command, problem="its options do not suit a CPU")
                if self._has_room(state, node, spec):
                    return replace(command, spec=spec)
        problem = f"no node with its weights has {sizes[-1].memory_mib / 1024:.1f} GiB of memory to spare"
        return replace(command, problem=problem)

    def _able_nodes(self, state: ClusterState, model: Job) -> Iterator[Node]:
        closed = self._planning.closed_nodes()
        for node in state.nodes.values():
            is_open = node.id in self._loads and not (closed.get(node.id) or node.closed)
            # Every stand-in is preemptible, but it borrows a host only if its model would.
            is_open = is_open and not is_barred(state, model, node.name)
            if is_open and model.spec.may_run_on(node.name) and has_weights(node, model.spec):
                yield node

    def _threads_on(self, node: Node) -> int:
        """Take half of the idle CPUs. The engine's threads wait for each other, so one on a busy core stalls all."""
        idle_cpus = node.capabilities.cpus_milli / MILLI * (100 - self._loads[node.id].cpu_percent) / 100
        return max(1, min(THREADS_MAX, int(idle_cpus / 2)))

    def _has_room(self, state: ClusterState, node: Node, spec: JobSpec) -> bool:
        """Return whether the memory is neither reserved nor in use. Most jobs reserve none."""
        instances = state.assignments(node.id)
        spare_percent = 100 - MEMORY_MARGIN_PERCENT - self._loads[node.id].memory_percent
        spare_mib = node.capabilities.memory_mib * spare_percent // 100
        # Mapped weights do not count as used memory.
        spare_mib -= sum(each.memory_mib for each in instances if state.jobs[each.replica.job].stands_in_for)
        is_unreserved = isinstance(fit(spec.requirements, node, left_of(node, instances)), Choice)
        return is_unreserved and spec.requirements.memory_mib <= spare_mib

    # --- the end --------------------------------------------------------------------------------------------------

    def _end(self, state: ClusterState, model: Job, record: StandIn, now: Instant) -> EndStandIn | None:
        command = EndStandIn(model=model.id, job=record.job)
        age_seconds = abs(self._planning.now_utc(now) - record.since_utc)
        if record.revision != model.revision:
            return replace(command, text=f"{model.name} was updated")
        if record.job is None:
            return command if age_seconds >= PROBLEM_SECONDS else None
        if text := self._why_unneeded(model, now):
            return replace(command, text=text)
        job = state.jobs.get(record.job)
        if text := self._problem_of(job, age_seconds):
            return replace(command, text=text, is_problem=True)
        if job is not None and any(replica.is_to_move or replica.losses for replica in job.replicas):
            return replace(command, text="its node is unavailable")
        return None

    def _why_unneeded(self, model: Job, now: Instant) -> str:
        if not model.size:
            return f"{model.name} was scaled to zero"
        for replica in model.wanted:
            ready_at = None if replica.assignment is None else self._readiness.since(replica.assignment)
            if ready_at is not None and now >= ready_at + KNOWN_SECONDS:
                return f"{model.name} has a GPU again"
        if self._traffic.unused_seconds(model.id, now) > keep_seconds(model.spec, Measurements(), is_last=True):
            return f"{model.name} has no requests"
        return ""

    def _problem_of(self, job: Job | None, age_seconds: float) -> str:
        if job is None:
            return "its job on the CPU has ended"
        if job.stopping is not None:
            return f"the job {job.name} has ended ({job.stopping.result}); see gpulayer job logs {job.id}"
        replica = job.replicas[0]
        if replica.preemptions:
            return "another job has needed the memory"
        if replica.assignment is None:
            has_waited = age_seconds >= QUEUE_SECONDS_MAX and not replica.losses
            return f"the job {job.name} has found no room" if has_waited else ""
        # A host swaps for a long time before the kernel kills anything.
        load = self._loads.get(replica.assignment.node)
        return "its node has run out of memory" if load is not None and load.memory_percent >= 100 else ""


def _needs_watching(job: Job) -> bool:
    if job.stopping is not None:
        return False
    if job.stands_in_for is not None or job.stand_in is not None:
        return True
    return bool(job.spec.models) and lacks_room(job) and bool(cpu_sizes_of(job.spec))
