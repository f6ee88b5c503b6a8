"""Offer a waiting notebook another node. The rule is in optional/notebooks/move_offer.py."""

from starlette.requests import Request

from gpulayer.api.http.request_context import view_of
from gpulayer.core.views.node_table import why_closed
from gpulayer.model.reasons.kind import codes_of
from gpulayer.model.reasons.queue import GPU_HOURS_SPENT, QUOTA
from gpulayer.model.state.cluster import Job
from gpulayer.optional.notebooks.move_offer import offer_to_move
from gpulayer.wire.api.responses.notebooks import NotebookMoveJson

# The owner's limits are the same on every node.
_LIMITS = codes_of(QUOTA, GPU_HOURS_SPENT)


def offered_move(request: Request, job: Job) -> NotebookMoveJson | None:
    current = view_of(request)
    seen = current.table.nodes
    offer = offer_to_move(current.state, job, {id for id, node in seen.items() if not why_closed(node)})
    if offer is None:
        return None
    directory = job.replicas[0].directory
    home = None if directory is None else seen.get(directory.node)
    if home is None or home.state != "alive":
        return None  # the files cannot be fetched
    is_over_limit = any(each.reason and each.reason.code in _LIMITS for each in current.view(job).replicas)
    return None if is_over_limit else {"node": offer.node, "text": offer.text}
