"""Serve Prometheus metrics, which api/metrics/ computes from the node's state at each scrape.

See docs/operate/monitoring.md.
"""

from starlette.requests import Request
from starlette.responses import Response

from gpulayer.api.http.operations import Content, operation
from gpulayer.api.http.request_context import view_of
from gpulayer.api.metrics.cluster import write_cluster
from gpulayer.api.metrics.daemon import write_daemon
from gpulayer.api.metrics.exposition import CONTENT_TYPE, Exposition
from gpulayer.api.metrics.gateway import write_gateway
from gpulayer.api.metrics.host import write_host
from gpulayer.api.metrics.job_census import JobCensus
from gpulayer.api.metrics.leader import write_leader


@operation(
    "GET",
    "/metrics",
    role="read",
    users="all",
    served_by="any_node",
    ignores_query=True,
    responses={200: Content(text="text/plain")},
)
async def metrics(request: Request) -> Response:
    """Return this node's metrics in the Prometheus text format."""
    current = view_of(request)
    out = Exposition()
    census = JobCensus(current)
    write_daemon(out, current)
    write_host(out, current)
    write_gateway(out, current)
    write_leader(out, current, census)
    write_cluster(out, current, census)
    return Response(out.encoded(), headers={"Content-Type": CONTENT_TYPE})
