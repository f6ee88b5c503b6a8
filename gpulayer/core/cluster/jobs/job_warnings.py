"""Keep the warnings that nodes report when an attempt starts, such as that its code has changed since the submit.

A sweep may have 100,000 tasks, so equal warnings become one. Beyond the limits, a warning covers too many tasks rather
than too few.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from gpulayer.core.cluster.applied import Accepted, Applied, rejected
from gpulayer.core.cluster.commands import WarnJob
from gpulayer.core.cluster.instances import with_job
from gpulayer.core.cluster.jobs.start_holds import held
from gpulayer.core.cluster.jobs.termination import finish
from gpulayer.model import ranges
from gpulayer.model.ids import JobId
from gpulayer.model.jobs.run.start_hold import StartHold
from gpulayer.model.jobs.warnings import TEXT_LENGTH_MAX, JobWarning, KeptCode
from gpulayer.model.state.cluster import ClusterState, Job

TEXTS_PER_CODE_MAX = 4
RANGES_MAX = 32
_OTHER_TEXT = "a further warning of this kind is at the start of the log"


def warn_job(state: ClusterState, command: WarnJob) -> Applied:
    job = state.jobs.get(command.job)
    if job is not None and command.code == "connections_dropped":
        # A write may wait at a gateway after its job has ended. The gateway knows only the job, and not its replica.
        job = with_warning(job, command.code, command.text, None)
        return Applied(state=with_job(state, job), result=Accepted(job=job.id, name=job.name))
    if job is None or not job.is_live:
        return rejected(state, "refused", f"job {command.job} has ended")
    job = with_warning(job, command.code, command.text, command.replica)
    if command.holds and job.spec.code is not None and job.spec.code.holds_on_overwrite and job.queueing.unplaced:
        return finish(state, *held(state, job, StartHold(cause="weights", text=command.text.partition("; ")[0])))
    return finish(state, job, ())


def with_warning(job: Job, code: KeptCode, text: str, replica: int | None) -> Job:
    text = text[:TEXT_LENGTH_MAX]
    known_texts = [each.text for each in job.warnings if each.code == code]
    if text not in known_texts and len(known_texts) >= TEXTS_PER_CODE_MAX:
        text = _OTHER_TEXT

    warnings = {(each.code, each.text): each for each in job.warnings}
    earlier = warnings.get((code, text))
    replicas = earlier.replicas if earlier else ()
    if replica is not None and not ranges.contains(replicas, replica):
        replicas = ranges.toggled(replicas, replica)
    if len(replicas) > 2 * RANGES_MAX:
        replicas = _without_smallest_gap(replicas)
    warnings[code, text] = JobWarning(code=code, text=text, replicas=replicas)
    return replace(job, warnings=tuple(warnings.values()))


def with_inherited_warnings(state: ClusterState, job: Job, placed: Iterable[int]) -> Job:
    """Warn the replicas that are about to start if a result that they have waited for may be incomplete."""
    listed = (state.jobs[JobId(id)] for id in job.spec.dependencies if id in state.jobs)
    warned = [(earlier, each) for earlier in listed for each in earlier.warnings if each.code == "background_stopped"]
    for index in placed if warned else ():
        for earlier, warning in warned:
            follows_one_task = earlier.id in job.spec.after_each and earlier.tasks is not None
            tasks = [index] if follows_one_task else job.spec.awaited_tasks_of(earlier.id)
            if not tasks or any(ranges.contains(warning.replicas, task) for task in tasks):
                text = f"it runs after {earlier.name}, whose result may be incomplete: background work was stopped"
                job = with_warning(job, warning.code, text, index)
    return job


def _without_smallest_gap(bounds: ranges.Ranges) -> ranges.Ranges:
    ends = range(1, len(bounds) - 1, 2)
    end = min(ends, key=lambda place: bounds[place + 1] - bounds[place])
    return (*bounds[:end], *bounds[end + 2 :])
