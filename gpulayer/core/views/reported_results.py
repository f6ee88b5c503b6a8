"""Choose the result that a replica or a task shows: the stored one, or a newer one from its node. Pure."""

from collections.abc import Sequence

from msgspec import Struct

from gpulayer.model import ranges
from gpulayer.model.jobs.replicas.reported import ResultFile
from gpulayer.model.scheduling.gpu_time import gpu_hours
from gpulayer.model.scheduling.quota import milli_of
from gpulayer.model.state.cluster import Job
from gpulayer.model.state.replicas import Replica


class OnNode(Struct, frozen=True, kw_only=True):
    """What a node has found in one sandbox."""

    job: str
    replica: int
    attempt: int
    reported: ResultFile | None
    has_succeeded: bool = False
    seconds: float = 0.0


class ShownResult(Struct, frozen=True, kw_only=True):
    text: str = ""
    is_final: bool = False
    """The attempt that has written it has ended the replica."""
    note: str = ""
    is_missing: bool = False
    """The replica has ended, and may have reported a result that cannot be read now."""
    gpu_hours: float | None = None


def indices_shown(job: Job) -> ranges.Ranges:
    """Return the tasks or replicas that get a row each. Empty if one row stands for the job."""
    if job.tasks is not None:
        begun = ranges.of(replica.index for replica in job.replicas)
        if job.reported is None and not begun:
            return ()
        return ranges.joined((begun, job.tasks.succeeded, job.tasks.failed, job.tasks.cancelled))
    are_independent = job.spec.replicas > 1 and job.spec.nodes is None
    return (0, job.spec.replicas) if are_independent else ()


def first_result(results: Sequence[ShownResult]) -> ShownResult:
    """Of a gang's ranks, the lowest that has reported stands for the job."""
    return min(results, key=lambda result: (not result.text, not result.is_final), default=ShownResult())


def may_be_only_on_node(job: Job, index: int) -> bool:
    if job.reported is None or not job.reported.is_incomplete:
        return False
    stored = job.reported.find(index)
    return stored is None or not stored.is_final


def shown_result(job: Job, replica: Replica, on_nodes: Sequence[OnNode], now_utc: float) -> ShownResult:
    if replica.outcome is None and (instance := replica.assignment) is not None:
        current = next((each for each in on_nodes if each.attempt == instance.attempt), None)
        if current is None:
            return ShownResult(note="its node has not responded")
        if current.reported is not None:
            hours = gpu_hours(milli_of(instance), now_utc - (instance.placed_at_utc or now_utc))
            return _shown(current.reported, hours, is_final=False)
    if replica.outcome is not None and may_be_only_on_node(job, replica.index):
        return _from_sandbox(job, replica.outcome.result, on_nodes)
    stored = None if job.reported is None else job.reported.find(replica.index)
    if stored is None:
        return ShownResult()
    if stored.is_final:
        return _shown(stored.reported, stored.gpu_hours, is_final=True)
    note = f"from attempt {stored.attempt}, which did not finish"
    return ShownResult(text=stored.reported.text, note=note, gpu_hours=stored.gpu_hours)


def _from_sandbox(job: Job, outcome: str, on_nodes: Sequence[OnNode]) -> ShownResult:
    # The sandbox of a failed attempt says nothing about a task that has then succeeded on another node.
    candidates = [each for each in on_nodes if each.has_succeeded or outcome != "succeeded"]
    last = max(candidates, key=lambda each: each.attempt, default=None)
    if last is None:
        # A cancelled task may never have started.
        return ShownResult(note="no reachable node has its sandbox", is_missing=outcome != "cancelled")
    hours = gpu_hours(job.spec.requirements.gpus_milli, last.seconds)
    return ShownResult(gpu_hours=hours) if last.reported is None else _shown(last.reported, hours, is_final=True)


def _shown(reported: ResultFile, hours: float, *, is_final: bool) -> ShownResult:
    note = reported.problem and f"$GPULAYER_RESULT {reported.problem}"
    return ShownResult(text=reported.text, is_final=is_final, note=note, gpu_hours=hours)
