"""Make an ended job a kept result of another owner. Pure.

For example, an admin gives alice's `train` to bob. The job is bob's from this entry on, and alice can no longer read
it. Its nodes then give the sandboxes to bob's account (api/access/given_results.py).
"""

from msgspec.structs import replace

from gpulayer.core.cluster.access.uids import with_allotted
from gpulayer.core.cluster.applied import Accepted, Applied, Rejected, event_of, rejected
from gpulayer.core.cluster.commands import GiveResults
from gpulayer.core.cluster.instances import with_job
from gpulayer.core.cluster.jobs.retention import is_at_limit
from gpulayer.core.cluster.serving.model_access import is_removed
from gpulayer.model.access.standing import record_of
from gpulayer.model.jobs.files.retention import KEPT_JOBS_MAX
from gpulayer.model.state.cluster import ClusterState, Job

# The last three are part of a project's commits, so the repository has them anyway.
_OF_A_REPOSITORY = (".git", ".gitattributes", ".gitignore", ".gitmodules")


def is_personal(name: str) -> bool:
    """Return whether an entry at the top of a `$HOME` stays with its owner, as .ssh and .cache do."""
    return name.startswith(".") and name not in _OF_A_REPOSITORY


def give_results(state: ClusterState, command: GiveResults) -> Applied:
    job = state.jobs.get(command.job)
    if job is None:
        return rejected(state, "not_found", f"there is no job {command.job}")
    if job.is_live:
        return rejected(state, "refused", f"{job.name} has not ended")
    if (obstacle := obstacle_to_giving_results(state, job, command.owner)) is not None:
        return Applied(state=state, result=obstacle)
    # The files get the account of a new job of his. Under `fallback_account`, other people could read them.
    given = replace(as_given(job, command, state.time_utc), gets_created_account=state.uids.is_on)
    after = with_job(state, given)
    # The new owner may never have run a job, and the files need an account of his.
    after = with_allotted(after, [job.id])
    text = f"the results of {job.name} of {job.owner or 'nobody'} are now kept for {command.owner}"
    event = event_of(state, "results.kept", text, job=job.id, data=(("owner", command.owner),))
    return Applied(state=after, result=Accepted(job=job.id, name=job.name), events=(event,))


def as_given(job: Job, command: GiveResults, now_utc: float) -> Job:
    spec = replace(job.spec, requirements=replace(job.spec.requirements, user=command.user))
    # It is the latest that he keeps, so it displaces none of his own.
    retention = replace(job.retention, kept_at_utc=now_utc, kept_by_agent=None)
    return replace(job, owner=command.owner, agent=None, spec=spec, retention=retention)


def obstacle_to_giving_results(state: ClusterState, job: Job, owner: str) -> Rejected | None:
    """The job may still be live, so that a notebook is not ended for a request that would then be refused."""
    if job.spec.reuse is not None:
        message = f"{job.name} has --reuse, which passes its directory on to the next job with that key"
        return Rejected(code="refused", message=message, hint="copy its results with gpulayer job cp")
    if is_removed(state, owner) or record_of(state, owner).is_barred:
        message = f"{owner} was removed, is suspended or is past their end date"
        return Rejected(code="refused", message=message, hint="choose somebody from gpulayer cluster people")
    if is_at_limit(state, replace(job, owner=owner), agent=None):
        message = f"{owner} already keeps {KEPT_JOBS_MAX} jobs, which is the limit"
        return Rejected(code="refused", message=message, hint="release one with gpulayer job keep JOB --release")
    return None
