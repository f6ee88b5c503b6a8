"""Turn another job's output files into weights, for each job that names them as JOB:PATH. Runs on the leader.

For example, `gpulayer serve train:out` serves what the job `train` writes to `out`. The service cannot be planned until
those files exist. Its specification is therefore *pending*, and a *placeholder* that records the request stands for it
outside the queue (core/cluster/weights/job_weights.py). Then:

1. `JobWeights.round` sees the pending specification. While `train` still runs, that is an *obstacle*, and is only
   recorded as the service's reason to wait.
2. Afterwards, a `_Settlement` asks the node that has the files to *import* them: to store them as a set of weights.
3. It plans the model from those files, and replaces JOB:PATH with the name of the set.
4. It proposes `SettleWeights` with the real specification, and the service enters the queue.

A failure that may pass, such as a node that is down, is retried for a day. Any other is proposed as the final reason.
Only the pending specification is replicated. A new leader starts again, and finds the nodes' imports still running.

node/weight_upkeep.py calls `round` after each change. *Weights* are the read-only files that a node fetches for a job.
"""

from contextlib import suppress
from functools import partial

import structlog
import trio
from msgspec.structs import replace

from gpulayer.api.access.user_jobs import for_user
from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.serving.waiting_models import default_name
from gpulayer.api.weights.job_weights import follow_import
from gpulayer.api.weights.weight_sets import with_pinned_weights
from gpulayer.core.cluster.commands import SettleWeights, WarnJob
from gpulayer.core.gateway.held_names import check_names_are_free
from gpulayer.core.results import plan_of
from gpulayer.core.weights.job_sources import credited, obstacle_to_weights, source_of
from gpulayer.model.errors import GpulayerError, Refused, Unreachable
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.jobs.declarations import OPTIONS
from gpulayer.model.jobs.files.weight_sources import WeightSource
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.reasons.batches import DEPENDENCY_FAILED
from gpulayer.model.reasons.files import DISK_FULL, FETCHING, WEIGHTS_UNAVAILABLE
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.serving.plan_record import waiting_request
from gpulayer.model.state.cluster import Job
from gpulayer.model.trees.job_paths import JobPath, is_job_path, parse_job_path
from gpulayer.node.leader.waiting_models import WaitingModel
from gpulayer.runtime.weights.hub import OUTAGES
from gpulayer.wire.api.fields import Json
from gpulayer.wire.api.job_spec import spec_from_json, spec_to_json
from gpulayer.wire.peer.weights import ImportOrder, ImportReport

log = structlog.get_logger()

JOBS_AT_A_TIME_MAX = 16
RETRY_SECONDS_MIN = 1.0
RETRY_SECONDS_MAX = 120.0
# For a node that is down, a full disk or the hub. A batch waits as long for its own node.
WAIT_SECONDS_MAX = 86400.0
_ACCESS_OPTIONS = frozenset({"public", "shared", "private"})
_IMPORTING = FETCHING.reason("storing the other job's files as weights")


class JobWeights:
    def __init__(self, node: NodeFacade) -> None:
        self._node = node
        self._running: dict[JobId, tuple[tuple[int, int], trio.CancelScope]] = {}
        """The settlements in progress, each with the version of the specification that it works on."""
        self._limiter = trio.CapacityLimiter(JOBS_AT_A_TIME_MAX)

    def round(self, nursery: trio.Nursery) -> None:
        """Cancel the settlements that are out of date, and start those that are missing. Call it after each change."""
        jobs = self._node.weight_directory.jobs
        waiting = {id: job for id, job in jobs.items() if job.pending is not None and job.stopping is None}
        for id, (version, scope) in self._running.items():
            if id not in waiting or _version_of(waiting[id]) != version:
                scope.cancel()
        for id in waiting.keys() - self._running.keys():
            job = waiting[id]
            assert job.pending is not None
            obstacle = obstacle_to_weights(self._node.cluster.state, job)
            if obstacle != job.pending.reason:  # it has gone, or the recorded reason is out of date
                self._running[id] = _version_of(job), trio.CancelScope()
                nursery.start_soon(self._run, job, obstacle)

    def stop(self) -> None:
        for _, scope in self._running.values():
            scope.cancel()

    async def _run(self, job: Job, obstacle: Reason | None) -> None:
        with self._running[job.id][1]:
            try:
                await _Settlement(self._node, job, self._limiter).run(obstacle)
            except GpulayerError:  # a proposal has failed
                await trio.sleep(RETRY_SECONDS_MIN)
        del self._running[job.id]
        self._node.changes.notify()


def _version_of(job: Job) -> tuple[int, int]:
    """Return what changes when the pending specification is replaced, or the job is updated."""
    assert job.pending is not None
    return job.pending.asked_at_index, job.revision


class _Settlement:
    """The work for one pending specification."""

    def __init__(self, node: NodeFacade, job: Job, limiter: trio.CapacityLimiter) -> None:
        assert job.pending is not None
        self._node = node
        self._job = job
        self._pending = job.pending
        self._limiter = limiter
        self._reason = job.pending.reason
        self._imported: dict[ImportOrder, ImportReport] = {}
        self._source_jobs: dict[JobId, Job] = {}
        self._notes_of_plan: list[str] = []

    async def run(self, obstacle: Reason | None) -> None:
        """Record the obstacle, or else try until the specification is settled or has failed."""
        await self._propose(obstacle or _IMPORTING)
        if obstacle is not None:
            return
        deadline = trio.current_time() + WAIT_SECONDS_MAX
        pause_seconds = RETRY_SECONDS_MIN
        while isinstance(result := await self._spec_or_reason(), Reason):
            if result.code == DEPENDENCY_FAILED.code or trio.current_time() > deadline:
                await self._propose(replace(result, code=DEPENDENCY_FAILED.code))
                return
            with suppress(Unreachable):
                await self._propose(result)
            await trio.sleep(pause_seconds)
            pause_seconds = min(2 * pause_seconds, RETRY_SECONDS_MAX)
        await self._propose(_IMPORTING, result)

    async def _propose(self, reason: Reason, spec: JobSpec | None = None) -> None:
        """Commit a new reason to wait, or the real specification. The reason DEPENDENCY_FAILED ends the wait."""
        if reason != self._reason or spec is not None:
            index, revision = _version_of(self._job)
            command = SettleWeights(job=self._job.id, asked_at_index=index, revision=revision, reason=reason, spec=spec)
            if spec is not None:
                command = replace(command, sources=self._sources())
            await self._node.cluster.propose(command)
            self._reason = reason

    def _sources(self) -> tuple[WeightSource, ...]:
        """Return where each imported set came from, for the job's status. The first also gets the plan's notes."""
        sources: list[WeightSource] = []
        for order, report in self._imported.items():
            path = parse_job_path(order.reference)
            notes = [*report.notes, *([] if sources else self._notes_of_plan)]
            job = self._source_jobs[path.job]
            taken = path._replace(path=report.path or path.path)
            source = source_of(job, taken, report.upload, notes, report.written_at_utc)
            sources.append(credited(self._node.cluster.state, job, taken, source, report.writer))
        return tuple(sources)

    async def _spec_or_reason(self) -> JobSpec | Reason:
        """Return the real specification, or why there is none yet."""
        try:
            async with self._limiter:
                return await self._real_spec()
        except GpulayerError as error:
            if error.code == "weights_unavailable":
                self._imported.clear()  # an imported set may have been lost, so the next try imports again
            may_pass = isinstance(error, Unreachable) or error.code in (*OUTAGES, "weights_unavailable", "job_stopping")
            kind = WEIGHTS_UNAVAILABLE if may_pass else DEPENDENCY_FAILED
            return kind.reason(error.message[:1000], hint=error.hint[:1000])
        except Exception:
            # An owner can edit the recorded request, and no value in it may end the leader.
            log.exception("weights.not_settled", job=self._job.id)
            return DEPENDENCY_FAILED.reason("its request is unusable", hint="see the leader's log")

    async def _real_spec(self) -> JobSpec:
        """Return the pending specification with imported weights, and with what has been updated while it waited."""
        job = self._job
        spec = self._pending.spec
        patched = set(self._pending.patched)  # the names of those options; `job.spec` has their values
        # These options make one choice together. A held name makes a placeholder private, whatever its request says.
        if patched & _ACCESS_OPTIONS or (job.serving.is_placeholder and job.spec.private):
            patched |= _ACCESS_OPTIONS
        if (request := waiting_request(spec)) is not None:
            spec = await self._planned(request, spec_to_json(job.spec, [OPTIONS[name] for name in patched]))
        else:
            if "backlog" in patched:
                patched.add("backlog_source")
            spec = replace(spec, **{name: getattr(job.spec, name) for name in patched})
        weights = list(spec.requirements.weights)
        for position, reference in enumerate(weights):
            if is_job_path(reference):
                weights[position] = (await self._import(reference, is_model=False)).upload
        spec = replace(spec, requirements=replace(spec.requirements, weights=tuple(weights)))
        checked = (*job.spec.requirements.weights, *self._pending.spec.requirements.weights)
        spec = await with_pinned_weights(self._node, spec, job.owner, checked)
        check_names_are_free(self._node.cluster.state, job.id, job.owner, spec, self._node.cluster.time_utc())
        return spec

    async def _planned(self, request: Json, changes: Json) -> JobSpec:
        """Plan the recorded request of `gpulayer serve`, now that the model's files can be read."""
        current = self._job.spec
        placeholder = self._pending.spec
        del changes["kind"]
        model = WaitingModel(self._node, self._job, partial(self._import, is_model=True))
        document, self._notes_of_plan = await model.plan(request, changes)
        spec = for_user(spec_from_json(document), placeholder.requirements)
        # The caller's rights were checked for the placeholder, and not for the request in its variable.
        if spec.expose_port not in (None, placeholder.expose_port, current.expose_port):
            raise Refused("its recorded request has another expose_port", hint="run gpulayer serve again")
        git = {current.bundle: current.git, placeholder.bundle: placeholder.git}.get(spec.bundle)
        return replace(spec, after=current.after, after_any=current.after_any, inputs=current.inputs, git=git)

    async def _import(self, reference: str, with_code: bool = False, *, is_model: bool) -> ImportReport:
        """Have the files of one JOB:PATH stored as weights, and wait for that. The report's `upload` names the set."""
        node = self._node
        if reference not in self._pending.spec.requirements.weights:
            raise Refused("its recorded request has other weights", hint="run gpulayer serve again")
        path = parse_job_path(reference)
        source = node.cluster.state.jobs.get(path.job)
        if source is None:
            raise Refused(f"the job {path.job} has been removed", hint="submit it again")
        self._source_jobs[source.id] = source
        order = ImportOrder(
            reference=reference,
            name=default_name(node.cluster.state, reference),
            owner=self._job.owner,
            user=self._job.spec.requirements.user,
            waiting_job=self._job.id,
            is_model=is_model,
            with_code=with_code,
        )
        holder = self._holder_of(source, path)
        while order not in self._imported:
            report = await follow_import.on(node, holder, order)
            if report.failure is not None and DISK_FULL.matches(report.failure):
                name = node.cluster.state.nodes[holder].name
                text = f"{name} lacks the disk space to store {path.shown(source.name)} ({report.failure.text})"
                raise Unreachable(text, hint=f"free some; gpulayer node status {name} shows what uses the disk")
            if report.failure is not None:
                error = Unreachable if report.may_pass else Refused
                raise error(
                    f"{path.shown(source.name)} cannot be used: {report.failure.text}", hint=report.failure.hint
                )
            if report.upload:
                await self._warn(report.warnings)
                self._imported[order] = report
        return self._imported[order]

    async def _warn(self, texts: tuple[str, ...]) -> None:
        for text in texts:
            warning = WarnJob(job=self._job.id, replica=0, attempt=0, code="input_changed", text=text)
            with suppress(Refused):  # the job has ended, or the cluster's feature level is too low
                await self._node.cluster.propose(warning)

    def _holder_of(self, source: Job, path: JobPath) -> NodeId:
        """Return the node with the files. If that is unknown or away, this node searches for them."""
        placed = plan_of(self._node.cluster.state, source).runs[0].placed.get(path.replica or 0)
        seen = None if placed is None else self._node.peers.table().nodes.get(placed[1])
        return seen.id if seen is not None and seen.state == "alive" else self._node.node_id
