"""Find the live jobs, models and schedules that name a path in another job's snapshot. Pure."""

from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.run.snapshot_names import tags_in
from gpulayer.model.state.cluster import ClusterState, Job


def snapshot_readers(state: ClusterState) -> dict[str, str]:
    """Return the name of one reader for the tag of each such snapshot."""
    readers: dict[str, str] = {}
    for schedule in state.schedules.values():
        readers |= dict.fromkeys(_tags_of(schedule.spec), schedule.spec.name)
    for job in state.live_jobs():
        readers |= dict.fromkeys(_tags_read_by(job), job.name)
    return readers


def _tags_read_by(job: Job) -> set[str]:
    # An earlier revision may still run, or come back with a rollback.
    specs = [job.spec, *(each.spec for each in job.past), *([job.pending.spec] if job.pending else [])]
    named = {tag for spec in specs for tag in _tags_of(spec)}
    # snapshots_in_use keeps these directories for as long as the job is listed, so their own jobs may go.
    kept_anyway = [job.spec.workdir or "", *(job.spec.snapshot.after if job.spec.snapshot else ())]
    return named - set(tags_in("\n".join(kept_anyway)))


def _tags_of(spec: JobSpec) -> set[str]:
    """A path may stand in any option, such as a setup command or a volume, so this searches all of them."""
    return {*tags_in(repr(spec)), *(spec.origin.named_snapshots if spec.origin else ())}
