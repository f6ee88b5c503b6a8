"""Collect one path from every task of a batch job (result_gathering.py)."""

from itertools import chain
from typing import Annotated

from msgspec import Meta, Struct
from starlette.requests import Request
from starlette.responses import Response

from gpulayer.api.http.operations import Content, operation
from gpulayer.api.http.request_context import caller_of_request, node_of
from gpulayer.api.sessions.copy_stream import CopyResponse, CopyStream, in_thread
from gpulayer.api.transfers import result_gathering as results
from gpulayer.api.transfers.result_streams import Sink
from gpulayer.core.results import RUNS_MAX
from gpulayer.files.transfers.resume_frames import read_held
from gpulayer.model import ranges
from gpulayer.model.ids import AttemptId, ReplicaId
from gpulayer.model.jobs.replicas.session import MEDIA_TYPE, RESUME_HEADER
from gpulayer.wire.api.fields import Json, invalid
from gpulayer.wire.api.schema import doc

_INDICES = "^[0-9]{1,5}(?:-[0-9]{1,5})?(?:,[0-9]{1,5}(?:-[0-9]{1,5})?)*$"


class PresentTasks(Struct, frozen=True):
    job: Annotated[str, Meta(max_length=63)]
    tasks: Annotated[str, Meta(pattern=_INDICES), doc("Ascending indices, such as 0-4,7.")]


class CollectBody(Struct, frozen=True):
    path: Annotated[str, Meta(max_length=4096), doc("Relative to each task's working directory.")]
    exclude: Annotated[
        tuple[Annotated[str, Meta(max_length=256)], ...],
        Meta(min_length=0, max_length=64),
        doc("Patterns of names or paths to skip."),
    ] = ()
    present: Annotated[
        tuple[PresentTasks, ...],
        Meta(min_length=0, max_length=RUNS_MAX),
        doc("The tasks that the client already has, by the id of the job that they came from."),
    ] = ()


@operation(
    "POST",
    "/v1/jobs/{job}/collect",
    role="submit",
    users="own",
    served_by="any_node",
    is_duplex=True,
    responses={200: Content(text=MEDIA_TYPE, description="The frames of a session.")},
    errors=(404, 409),
)
async def collect_results(request: Request, body: CollectBody) -> Response:
    """Copy a file or directory from the newest successful attempt of every task, across reruns."""
    node = node_of(request)
    caller = caller_of_request(request)
    asked = results.PlanRequest(request.path_params["job"], caller.name, caller.user, caller.agent, caller.avoids_root)
    plan = await results.find_plan(node, asked)
    if "\0" in body.path or ".." in body.path.split("/"):
        raise invalid("path", "it leaves the working directory", "use a path below that directory")
    present = {each.job: ranges.parsed(each.tasks) for each in body.present}
    source = plan.runs[0].job if request.headers.get(RESUME_HEADER) else ""

    async def work(stream: CopyStream) -> Json:
        held = (await in_thread(lambda: read_held(chain.from_iterable(stream.batches())))).trees if source else {}
        await results.collect(node, plan, body.path, Sink(stream.send, held), exclude=body.exclude, present=present)
        return {}

    first = AttemptId(ReplicaId(plan.runs[0].job, 0), 1)
    text = f"copied {body.path[:200]!r} from every task"
    node.replicas.report_access(first, "replica.copied_from", text, by=caller.name, is_frequent=False)
    return CopyResponse(work, source)
