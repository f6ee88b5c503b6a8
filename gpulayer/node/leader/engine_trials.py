"""Probe a new model's engine before its download, and replace an engine that fails its first start.

core/serving/probe.py and model/serving/fallback.py have the rules. Whatever goes wrong here lets the start go on.

An *engine* is the program that serves a model, such as llama.cpp, and a *build* is one variant of it. `gpulayer serve`
records the chosen build and its alternatives in the job's specification (the *record*). A *trial* follows one revision
until its first replica is ready. A *probe* is a short batch job that tests the build on a GPU, and a *stand-in* is a
job that serves the model on a CPU while it waits for a GPU. On the leader, node/weight_upkeep.py calls `round`.

For example, a build cannot use gpu1's driver, and its probe fails. `_fall_back` proposes `ReplaceEngine` with the next
build. If none is left and the probe stands for all nodes, the model ends as failed instead.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial

import structlog
import trio

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.request_context import ViewFactory
from gpulayer.api.jobs.submission import new_job_id
from gpulayer.api.weights.weight_sets import holders_of, with_pinned_weights
from gpulayer.core.cluster.commands import KeepEngine, ReplaceEngine, StopJob, SubmitJob
from gpulayer.core.replica.reasons import describe_exit
from gpulayer.core.replica.start_errors import StartError, build_fault, start_error
from gpulayer.core.serving.llama_conda import conda_build_in
from gpulayer.core.serving.probe import Probe, probe_for, probes_like
from gpulayer.model.errors import GpulayerError, Unreachable
from gpulayer.model.ids import AttemptId, JobId, NodeId, ReplicaId
from gpulayer.model.reasons.commands import CANCELLED
from gpulayer.model.reasons.containers import IMAGE_FAILURES
from gpulayer.model.reasons.engines import BUILD_FAILED, BUILD_REPLACED
from gpulayer.model.reasons.exits import EXIT_NONZERO
from gpulayer.model.reasons.files import FETCHING
from gpulayer.model.reasons.gpus import GPU_BROKEN
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.scheduling.pool import measured_start
from gpulayer.model.serving.fallback import BuildFault, builds_in, fallback_for, install_fault
from gpulayer.model.serving.plan_record import Builds
from gpulayer.model.state.cluster import Job

log = structlog.get_logger()

# With the installation or the pull.
PROBE_SECONDS_MAX = 3600.0
# The room was free a moment ago, so a probe that waits longer has lost it.
QUEUE_SECONDS_MAX = 10.0
POLL_SECONDS = 0.2
RETRY_SECONDS = 5.0
_UNKNOWN_END = Reason(code="")


@dataclass
class _Trial:
    """The first start of one revision."""

    job: Job
    builds: Builds
    is_busy: bool = False
    has_been_ready: bool = False
    install_failure: Reason | None = None
    """The last one that was acted on."""
    stand_in: JobId | None = None
    """The model's latest job on a CPU. The model forgets it when it fails."""
    examined_stand_in: JobId | None = None
    read: dict[int, tuple[int, int]] = field(default_factory=dict)
    """By replica, the attempt and the run whose output was last read."""


class EngineTrials:
    def __init__(self, node: NodeFacade) -> None:
        self._node = node
        self._directory = node.weight_directory
        self._views = ViewFactory(node)
        self._trials: dict[tuple[JobId, int], _Trial | None] = {}
        """By job and revision. None for a job that has no planned build."""

    def round(self, nursery: trio.Nursery) -> None:
        """Begin or advance each unproven model's trial. Call this before any download is ordered."""
        earlier = self._trials
        self._trials = {}
        for job in filter(_is_unproven, self._directory.jobs.values()):
            key = job.id, job.revision
            trial = self._trials[key] = earlier[key] if key in earlier else self._begin(nursery, job)
            if trial is None or trial.is_busy:
                continue
            if not trial.has_been_ready:
                self._check_runs(nursery, trial, job)
            if not trial.has_been_ready and not trial.is_busy:
                self._check_installation(nursery, trial)
            if not trial.has_been_ready and not trial.is_busy:
                self._check_stand_in(nursery, trial, job)
            if trial.has_been_ready:
                self._start_step(nursery, trial, partial(self._propose_keep_engine, job))

    async def _propose_keep_engine(self, job: Job) -> None:
        try:
            await self._node.cluster.propose(KeepEngine(job=job.id))
        except GpulayerError:
            await trio.sleep(RETRY_SECONDS)
            raise

    def _begin(self, nursery: trio.Nursery, job: Job) -> _Trial | None:
        if (builds := builds_in(job.spec)) is None:
            return None
        trial = _Trial(job, builds)
        state = self._node.cluster.state
        index = self._node.planner.index
        index.follow(state)
        closed = self._node.closed_nodes.now()
        free = {id: room for id, room in index.free.items() if not (closed.get(id) or state.nodes[id].closed)}
        if not job.attempts and (probe := probe_for(state, job, builds, free)):
            text = f"testing {builds.title} on {probe.node.name} before the download"
            self._directory.probing[job.id, job.revision] = FETCHING.reason(text)
            self._start_step(nursery, trial, partial(self._probe, trial, probe))
        return trial

    def _check_runs(self, nursery: trio.Nursery, trial: _Trial, job: Job) -> None:
        statuses = self._node.peers.statuses()
        failed: list[tuple[AttemptId, NodeId, int, Reason]] = []
        for replica in job.wanted_ranks:
            own = replica.assignment
            if own is not None and (status := statuses.get(own.id)) is not None:
                trial.has_been_ready |= status.state == "ready" and status.endpoint is not None
                if status.start_failed and status.last_exit is not None:
                    text = describe_exit(status.last_exit, Reason(code=status.start_failed))
                    end = Reason(code=status.start_failed, text=text)
                    failed.append((own.id, own.node, status.last_exit.run, end))
            elif own is None and replica.last_failure is not None and replica.last_node is not None:
                # A group is placed again instead of being restarted. Run 0 stands for all runs.
                attempt = AttemptId(ReplicaId(job.id, replica.index), replica.attempts)
                # A rank also ends when another runs out of memory, so only its output can blame the build.
                is_of_image = job.spec.image is not None and replica.last_failure.code in IMAGE_FAILURES
                is_known = is_of_image or GPU_BROKEN.matches(replica.last_failure)
                failed.append((attempt, replica.last_node, 0, replica.last_failure if is_known else _UNKNOWN_END))
        for attempt, node, run, end in failed:
            if not trial.has_been_ready and trial.read.get(attempt.replica.index) != (attempt.attempt, run):
                trial.read[attempt.replica.index] = attempt.attempt, run
                self._start_step(nursery, trial, partial(self._examine, trial, attempt, node, run, end))
                return

    def _check_installation(self, nursery: trio.Nursery, trial: _Trial) -> None:
        """Give up conda-forge's build if every node that has tried to install it has failed."""
        reference = trial.builds.environment
        if not conda_build_in(reference) or holders_of(self._node, reference):
            return
        transfers = self._directory.transfers.progress.items()
        tries = [(node, progress.failure) for (each, node), progress in transfers if each == reference]
        if not tries or any(failure is None for _, failure in tries):
            return
        node, failure = tries[0]
        if failure is None or failure is trial.install_failure:
            return
        trial.install_failure = failure
        if fault := install_fault(failure.code, failure.text):
            node_name = self._views.now().node_names.get(node, node)
            self._start_step(nursery, trial, partial(self._fall_back, trial, node_name, fault))

    def _check_stand_in(self, nursery: trio.Nursery, trial: _Trial, job: Job) -> None:
        """While other work has the GPUs, only a stand-in can show that the model is too new for conda-forge's build."""
        if job.stand_in is not None and job.stand_in.revision == job.revision:
            trial.stand_in = job.stand_in.job or trial.stand_in
        if trial.stand_in is None or trial.stand_in == trial.examined_stand_in:
            return
        stand_in = self._node.cluster.state.jobs.get(trial.stand_in)
        has_failed = stand_in is not None and stand_in.outcome is not None and stand_in.outcome.result == "failed"
        if stand_in is not None and has_failed and conda_build_in(trial.builds.environment):
            trial.examined_stand_in = stand_in.id
            self._start_step(nursery, trial, partial(self._examine_stand_in, trial, stand_in))

    async def _examine_stand_in(self, trial: _Trial, stand_in: Job) -> None:
        replica = stand_in.replicas[0]
        if (node := replica.last_node) is None:
            return
        cause = (await self._error_of(AttemptId(ReplicaId(stand_in.id, 0), replica.attempts), node, 0)).cause
        if cause is not None and cause.fault is not None and cause.fault.is_of_conda_forge:
            await self._fall_back(trial, self._views.now().node_names.get(node, node), cause.fault)

    def _start_step(self, nursery: trio.Nursery, trial: _Trial, step: Callable[[], Awaitable[object]]) -> None:
        async def run() -> None:
            try:
                await step()
            except GpulayerError as error:
                log.warning("engine.trial_skipped", job=trial.job.id, reason=error.message)
            except Exception:
                # An owner can edit the record, and no value in it may end the leader.
                log.exception("engine.trial_skipped", job=trial.job.id)
            finally:
                trial.is_busy = False
                self._directory.probing.pop((trial.job.id, trial.job.revision), None)
                self._node.changes.notify()

        trial.is_busy = True
        nursery.start_soon(run)

    async def _examine(self, trial: _Trial, attempt: AttemptId, node: NodeId, run: int, end: Reason) -> None:
        if end.code in IMAGE_FAILURES:  # nothing has run
            cause = None
            earlier = {replica.index: replica.attempts for replica in trial.job.replicas if not replica.assignment}
            if attempt.attempt <= earlier.get(attempt.replica.index, 0):
                return  # the host may have been repaired since
        else:
            kept, _ = await self._views.owners.kept({node: [attempt]})
            if attempt not in kept or kept[attempt].revision != trial.job.revision:
                return
            cause = (await self._error_of(attempt, node, run)).cause
        # Without the record, this may not be the first start, so only a known fault of the build counts.
        if fault := build_fault(cause, end):
            await self._fall_back(trial, self._views.now().node_names.get(node, node), fault)

    async def _probe(self, trial: _Trial, probe: Probe) -> None:
        ended = await self._run_probe(trial, probe)
        if ended is None or ended.outcome is None or ended.outcome.result == "succeeded":
            return
        last_failure = ended.replicas[0].last_failure or ended.outcome.reason
        if last_failure.code in IMAGE_FAILURES:
            if fault := build_fault(None, last_failure):
                await self._fall_back(trial, probe.node.name, fault)
            return
        if ended.outcome.reason.code != EXIT_NONZERO.code:
            return
        attempt = AttemptId(ReplicaId(ended.id, 0), ended.replicas[0].attempts)
        cause = (await self._error_of(attempt, probe.node.id, 0)).cause
        if cause is None or cause.fault is None:
            return
        # The probe uses no backend, so another one would not help.
        has_fallen_back = await self._fall_back(trial, probe.node.name, cause.fault._replace(is_of_kernel=False))
        if not has_fallen_back and probe.covers_all_nodes:
            reason = BUILD_FAILED.reason(
                f"{trial.builds.title} failed on {probe.node.name}: {cause.fault.text}",
                hint=f"{cause.step}; see `gpulayer job logs {ended.name}`",
            )
            await self._node.cluster.propose(
                ReplaceEngine(job=trial.job.id, revision=trial.job.revision, reason=reason)
            )

    async def _run_probe(self, trial: _Trial, probe: Probe) -> Job | None:
        """Return the probe's job once it has ended or has been cancelled."""
        cluster = self._node.cluster
        # An earlier leader or another model may have submitted it.
        id = next((each.id for each in probes_like(cluster.state, probe.spec, trial.job.owner) if each.is_live), None)
        if id is None:
            id = new_job_id()
            await cluster.propose(SubmitJob(job=id, spec=probe.spec, owner=trial.job.owner, agent=trial.job.agent))
        with trio.move_on_after(PROBE_SECONDS_MAX), trio.move_on_after(QUEUE_SECONDS_MAX) as stalled:
            while cluster.leads and self._trials.get((trial.job.id, trial.job.revision)) is trial:
                job = cluster.state.jobs.get(id)
                if job is None or not job.is_live:
                    return job
                if self._is_under_way(job, probe.node.id):
                    stalled.deadline = trio.current_time() + QUEUE_SECONDS_MAX
                await trio.sleep(POLL_SECONDS)
        await cluster.propose(StopJob(job=id, reason=CANCELLED.reason("the model does not wait for it")))
        return cluster.state.jobs.get(id)

    def _is_under_way(self, probe: Job, node: NodeId) -> bool:
        arriving = self._directory.transfers.under_way()
        is_installing = any((each, node) in arriving for each in probe.spec.requirements.weights)
        # A batch stays assigned to a node that is down for up to a day.
        closed = self._node.closed_nodes.now()
        is_running = any(each.assignment and not closed.get(each.assignment.node) for each in probe.replicas)
        return is_running or (is_installing and not closed.get(node))

    async def _error_of(self, attempt: AttemptId, node: NodeId, run: int) -> StartError:
        details = await self._views.owners.details({attempt: (node, run)})
        if details[attempt].missing:  # the output may blame the request, so the next failed run decides
            raise Unreachable(details[attempt].missing)
        return start_error(details[attempt].lines)

    async def _fall_back(self, trial: _Trial, node_name: str, fault: BuildFault) -> bool:
        job = trial.job
        if (fallback := fallback_for(job.spec, fault)) is None:
            return False
        # An owner can edit the record, so new weights are checked like those of an update.
        spec = await with_pinned_weights(self._node, fallback.spec, job.owner, job.spec.requirements.weights)
        text = f"{trial.builds.title} failed on {node_name}: {fault.text}; switched to {fallback.title}"
        reason = BUILD_REPLACED.reason(text, hint=fallback.hint)
        await self._node.cluster.propose(ReplaceEngine(job=job.id, revision=job.revision, reason=reason, spec=spec))
        return True


def _is_unproven(job: Job) -> bool:
    """A model that has worked keeps its engine, and a failed update is rolled back instead."""
    is_wanted = (
        job.spec.kind == "service" and job.stopping is None and not job.is_parked and not job.serving.is_placeholder
    )
    has_worked = job.keeps_engine or measured_start(job) is not None
    return is_wanted and bool(job.spec.requirements.weights) and job.rollout is None and not has_worked
