"""Cancel all live jobs of an owner, or some of them."""

from typing import Annotated

import trio
from msgspec import Meta, Struct
from starlette.requests import Request

from gpulayer.api.http.access import not_own
from gpulayer.api.http.operations import operation
from gpulayer.api.http.request_context import caller_of_request, node_of
from gpulayer.api.jobs.job_control import with_kept_days
from gpulayer.core.cluster.commands import StopJobs
from gpulayer.core.root_jobs import check_not_root
from gpulayer.core.views.used_services import users_of_service
from gpulayer.model.reasons.commands import CANCELLED
from gpulayer.model.state.cluster import Job
from gpulayer.wire.api.description import Owner
from gpulayer.wire.api.responses.job_actions import CancelledJobsJson, CancelledJson
from gpulayer.wire.api.schema import doc

JOBS_PER_REQUEST = 1000
# A cancellation has up to three events, and an entry keeps 1,000. This also bounds how long other requests wait.
JOBS_PER_ENTRY = 250


class CancelJobsBody(Struct, frozen=True):
    owner: Owner
    jobs: Annotated[
        Annotated[tuple[str, ...], Meta(min_length=1, max_length=JOBS_PER_REQUEST)] | None,
        doc("Cancel only those of the owner's live jobs that have these ids."),
    ] = None
    force: Annotated[bool, doc("Kill the processes at once, also of jobs that are already stopping.")] = False
    cursor: Annotated[
        Annotated[str, Meta(pattern="^[0-9]{1,19}$")] | None, doc("The `next` of the previous response.")
    ] = None


@operation("POST", "/v1/cancel", role="submit", users="all", agents=True, status=202, errors=(409, 507))
async def cancel_jobs(request: Request, body: CancelJobsBody) -> CancelledJobsJson:
    """Cancel up to 1,000 live jobs of an owner, newest first. Repeat the request with `cursor` until `next` is null.

    A user can cancel only their own. Schedules are not paused.
    """
    node = node_of(request)
    caller = caller_of_request(request)
    state = node.cluster.state
    before = None if body.cursor is None else int(body.cursor)
    listed = set(body.jobs or ())
    meant = (job for job in state.jobs.values() if job.owner == body.owner and (job.id in listed or not listed))
    jobs = [job for job in meant if job.outcome is None and (before is None or job.submitted_at_index < before)]
    if body.owner == caller.name:
        jobs = list(filter(caller.owns, jobs))
    if (foreign := next((job for job in jobs if not caller.may_enter(job)), None)) is not None:
        raise not_own(caller, foreign.name, foreign.owner)
    for job in jobs:
        check_not_root(state, job.spec, avoids_root=caller.avoids_root)
    # Newest first, so that no job fails because one that it waits for was cancelled.
    jobs.sort(key=lambda job: job.submitted_at_index, reverse=True)
    page = jobs[:JOBS_PER_REQUEST]
    reason = CANCELLED.reason(f"cancelled by {caller.description}")
    for start in range(0, len(page), JOBS_PER_ENTRY):
        ids = tuple(job.id for job in page[start : start + JOBS_PER_ENTRY])
        await node.cluster.propose(StopJobs(jobs=ids, reason=reason, force=body.force))
    after = node.cluster.state
    documents = []
    for job in (each for each in page if each.id in after.jobs):  # a job may have been pruned meanwhile
        document = with_kept_days(after, after.jobs[job.id], _document(after.jobs[job.id]))
        if listed and job.spec.kind == "service":
            if users := users_of_service(after, job):
                document["used_by"] = [user.name for user in users]
            await trio.lowlevel.checkpoint()  # that has searched all live jobs
        documents.append(document)
    remaining = len(jobs) - len(page)
    return {"jobs": documents, "remaining": remaining, "next": str(page[-1].submitted_at_index) if remaining else None}


def _document(job: Job) -> CancelledJson:
    return {"id": job.id, "name": job.name, "state": "stopping" if job.outcome is None else job.outcome.result}
