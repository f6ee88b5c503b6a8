"""Relay the Prometheus metrics of a closed replica on this node, whose own port no scraper can reach."""

from typing import Annotated

import httpx
import trio
from msgspec import Meta, Struct
from starlette.requests import Request
from starlette.responses import Response

from gpulayer.api.http.operations import Content, operation
from gpulayer.api.http.request_context import node_of
from gpulayer.api.metrics.exposition import CONTENT_TYPE
from gpulayer.model.errors import NotFound, Unreachable
from gpulayer.model.jobs.replicas.replica import Endpoint
from gpulayer.model.jobs.services.scraping import PATH_VARIABLE
from gpulayer.wire.api.schema import doc

PATH = "/v1/replica-metrics"
SECONDS_MAX = 8.0
BYTES_MAX = 4 * 2**20
REDIRECTS_MAX = 5


class _Query(Struct, frozen=True):
    instance: Annotated[str, Meta(max_length=200), doc("As in the list of scrape targets.")] = ""


@operation("GET", PATH, role="read", served_by="any_node", responses={200: Content(text="text/plain")}, errors=(404,))
async def replica_metrics(request: Request, query: _Query) -> Response:
    """Return the metrics that a replica on this node has declared."""
    node = node_of(request)
    for attempt, record in node.peers.table().nodes[node.node_id].replicas.items():
        endpoint = record.status.endpoint
        if str(attempt) == query.instance and record.metrics is not None and endpoint is not None:
            source = Endpoint(address=endpoint.address, port=endpoint.port + record.metrics.port_offset)
            content = await _fetch(f"http://{source}{record.metrics.path}", record.job_name)
            return Response(content, headers={"Content-Type": CONTENT_TYPE, "X-Content-Type-Options": "nosniff"})
    raise NotFound(f"this node has no such ready replica with {PATH_VARIABLE}", hint="see /v1/discovery/prometheus")


async def _fetch(url: str, name: str) -> bytes:
    problem = f"did not send them within {SECONDS_MAX:g} s"
    # The URL is plain HTTP, and loading the CAs would block the event loop.
    client = httpx.AsyncClient(trust_env=False, verify=False, timeout=None, headers={"Accept-Encoding": "identity"})
    with trio.move_on_after(SECONDS_MAX):
        try:
            async with client:
                return await _read(client, httpx.URL(url), name)
        except httpx.HTTPStatusError as error:
            problem = f"has answered {error.response.status_code}"
        except (httpx.HTTPError, httpx.InvalidURL) as error:
            problem = f"has not answered ({type(error).__name__})"
    raise _unreadable(name, problem)


async def _read(client: httpx.AsyncClient, url: httpx.URL, name: str) -> bytes:
    """Follow only redirects to the same port, or a replica could make the daemon read another job's closed one."""
    for _ in range(REDIRECTS_MAX + 1):
        async with client.stream("GET", url) as response:
            if response.next_request is None:
                response.raise_for_status()
                content = bytearray()
                async for data in response.aiter_raw():
                    content += data
                    if len(content) > BYTES_MAX:
                        raise _unreadable(name, f"has sent more than {BYTES_MAX // 2**20} MiB")
                return bytes(content)
        target = response.next_request.url
        if (target.scheme, target.netloc) != (url.scheme, url.netloc):
            raise _unreadable(name, "has redirected to another address")
        url = target
    raise _unreadable(name, f"has redirected more than {REDIRECTS_MAX} times")


def _unreadable(name: str, problem: str) -> Unreachable:
    return Unreachable(f"cannot read the metrics: {name} {problem}", hint=f"check its {PATH_VARIABLE}")
