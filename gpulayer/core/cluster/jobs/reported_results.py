"""Store the result that an attempt has reported, in the entry that records its end.

A replica may have several attempts. The result of the attempt that ends the replica stands. Until there is one, the
latest attempt's result is kept, so that a job which is preempted and then cancelled still shows how far it came.
"""

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Applied, Rejected
from gpulayer.core.cluster.commands import ReplicaEnded
from gpulayer.core.cluster.jobs.job_warnings import with_warning
from gpulayer.model import history
from gpulayer.model.jobs.replicas.reported import (
    ALWAYS_STORED_BYTES,
    CLUSTER_BYTES_MAX,
    STORED_BYTES_MAX,
    StoredResult,
    StoredResults,
)
from gpulayer.model.scheduling.gpu_time import gpu_hours
from gpulayer.model.scheduling.quota import milli_of
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.replicas import Replica


def recorded(before: ClusterState, applied: Applied, command: ReplicaEnded) -> Applied:
    if command.reported is None or not history.stores_reported_results(before) or isinstance(applied.result, Rejected):
        return applied
    replica = before.jobs[command.job].replica(command.replica)
    job = applied.state.jobs[command.job]
    stored = job.reported or StoredResults()
    earlier = stored.find(command.replica)
    instance = replica.instance(command.attempt)
    is_final = _has_ended_it(job, replica, command)
    is_outdated = earlier is not None and (earlier.is_final or (earlier.attempt >= command.attempt and not is_final))
    if instance is None or is_outdated:
        return applied

    # An attempt gives its GPUs back early if its files take long to reach the disk.
    milli = milli_of(instance) or job.spec.requirements.gpus_milli
    hours = gpu_hours(milli, before.time_utc - (instance.placed_at_utc or before.time_utc))
    if earlier is not None and earlier.attempt != command.attempt:
        hours += earlier.gpu_hours
    record = StoredResult(
        replica=command.replica, attempt=command.attempt, reported=command.reported, gpu_hours=hours, is_final=is_final
    )
    job = replace(job, reported=_with_record(stored, record, _bytes_allowed(before, stored)))
    if is_final and command.reported.problem:
        job = with_warning(job, "bad_result", f"$GPULAYER_RESULT {command.reported.problem}", command.replica)
    return replace(applied, state=replace(applied.state, jobs=applied.state.job_table.with_jobs([job])))


def _has_ended_it(job: Job, before: Replica, command: ReplicaEnded) -> bool:
    """An older attempt can end a replica too, if it has finished the work while its node was unreachable."""
    outcome = job.replica(command.replica).outcome
    if outcome is None:
        return False
    return command.attempt == before.current_attempt or (before.outcome is None and outcome == command.outcome)


def _bytes_allowed(state: ClusterState, stored: StoredResults) -> int:
    """Return how large one job's results may become. Old sweeps never take the place of a training's only result."""
    if not history.bounds_all_reported_results(state):
        return STORED_BYTES_MAX
    left_bytes = max(0, CLUSTER_BYTES_MAX - state.job_table.reported_bytes)
    return min(STORED_BYTES_MAX, max(ALWAYS_STORED_BYTES, stored.size + left_bytes))


def _with_record(stored: StoredResults, record: StoredResult, bytes_max: int) -> StoredResults:
    at = stored.position(record.replica)
    earlier = stored.find(record.replica)
    lower = stored.records[:at]
    higher = stored.records[at + 1 if earlier else at :]
    size = stored.size - (earlier.size if earlier else 0)
    if size + record.size > bytes_max:
        return StoredResults(records=(*lower, *higher), size=size, is_incomplete=True)
    return replace(stored, records=(*lower, record, *higher), size=size + record.size)
