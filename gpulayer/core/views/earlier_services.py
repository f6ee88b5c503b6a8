"""Find the ended stateful service whose files a new one of the same name lacks. Pure."""

from collections.abc import Iterator

from gpulayer.model.access.principal import Principal
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.hosts import works_elsewhere


def earlier_services(state: ClusterState, name: str, principal: Principal) -> list[Job]:
    """Return the principal's ended stateful services of this name that have had a directory, the latest first."""
    named = (job for job in state.jobs.values() if job.name == name and not job.is_live)
    own = (job for job in named if principal.is_same(job.principal) and principal.may_change(job.principal))
    found = [job for job in own if _has_had_directory(job)]
    return sorted(found, key=lambda job: job.submitted_at_index, reverse=True)


def offered_files(state: ClusterState, name: str, principal: Principal, successor: Job | None) -> Job | None:
    """Return the ended service whose files are offered. A successor that exists offers only kept files, and once."""
    earlier = earlier_services(state, name, principal)
    if not earlier:
        return None
    last = earlier[0]
    if successor is None:
        return last
    is_kept = last.results.is_protected or last.results.is_kept
    return last if is_kept and not successor.has_loaded_files else None


def notes_on_earlier_files(state: ClusterState, job: Job) -> Iterator[str]:
    if job.spec.kind != "service" or works_elsewhere(job.spec) or job.has_loaded_files:
        return
    earlier = earlier_services(state, job.name, job.principal)
    if not earlier:
        return
    last = earlier[0]
    start = f"{job.name} starts without the files of the earlier {last.name}"
    if not job.spec.stateful:
        yield f"{start}; to fetch them: gpulayer job cp {last.id}:. {last.name}-old"
    elif job.size > 1:
        yield f"{start}; to load them, run this for each replica: gpulayer job files {job.name}.0 --load {last.id}"
    else:
        yield f"{start}; to load them: gpulayer job files {job.name} --load {last.id}"
    # The latest may itself have started empty, by the same mistake.
    if any(each.results.is_protected or each.results.is_kept for each in earlier[1:]):
        yield f"the files of an even earlier {job.name} are kept too; see gpulayer job list --kept"


def notes_on_removal(job: Job) -> Iterator[str]:
    """A service that is renamed in its file is removed, and the new one starts empty."""
    if _has_had_directory(job):
        command = f"gpulayer job files NAME --load {job.id}"
        yield f"no other service gets the files of {job.name}; if you have renamed it, load them with: {command}"


def _has_had_directory(job: Job) -> bool:
    """One that was cancelled while it was being resumed has only an empty sandbox."""
    has_files = any(replica.directory is not None or replica.left for replica in job.replicas)
    return job.spec.stateful and has_files and not works_elsewhere(job.spec)
