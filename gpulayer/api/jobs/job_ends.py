"""Wait for the first of several jobs to end, with one request."""

from collections.abc import AsyncIterator, Sequence
from functools import partial
from typing import Annotated

import trio
from msgspec import Meta, Struct
from starlette.requests import Request
from starlette.responses import Response

from gpulayer.api.http.ndjson import KEEPALIVE, Item, KeepaliveTimer, Stream
from gpulayer.api.http.operations import Content, operation
from gpulayer.api.http.request_context import ViewFactory, views_of
from gpulayer.model.ids import NAME_PATTERN, JobId
from gpulayer.wire.api.responses.reported_results import EndedJobJson, FirstEndJson
from gpulayer.wire.api.schema import doc

JOBS_MAX = 50_000
# A busy leader changes hundreds of times a second. This keeps a waiter's share of its time near 1 %.
PAUSE_SECONDS_PER_JOB = 0.00005


class AwaitedJobsBody(Struct, frozen=True):
    jobs: Annotated[
        tuple[Annotated[str, Meta(pattern=f"^{NAME_PATTERN.pattern}$")], ...],
        Meta(min_length=1, max_length=JOBS_MAX),
        doc("Their ids."),
    ]


@operation(
    "POST", "/v1/first-end", role="read", users="all", agents=True, responses={200: Content(stream=FirstEndJson)}
)
async def first_end(request: Request, body: AwaitedJobsBody) -> Response:
    """Stream the one of these jobs that has ended first. The stream also ends if all of them have been removed."""
    await views_of(request).node.cluster.read()  # a new leader may not have applied their submits yet
    return Stream(request, _first(views_of(request), list(map(JobId, body.jobs))), of_leader=True)


async def _first(views: ViewFactory, ids: Sequence[JobId]) -> AsyncIterator[Sequence[Item]]:
    keepalive = KeepaliveTimer()
    is_first = True
    while True:
        current = views.now()
        jobs = list(filter(None, map(current.state.jobs.get, ids)))
        if not jobs:
            return
        first = min(jobs, key=lambda job: (job.is_live, job.ended_at_utc or 0.0))
        if first.outcome is not None:
            document: EndedJobJson = {"id": first.id, "name": first.name, "state": first.outcome.result}
            yield [Item.of({"ended": document})]
            return
        if is_first:
            is_first = False
            yield [Item.of({"ended": None})]  # a client's timeout applies from the first document on
        await trio.sleep(len(ids) * PAUSE_SECONDS_PER_JOB)
        if await keepalive.is_due_after(partial(views.node.changes.wait, current.version)):
            yield KEEPALIVE
