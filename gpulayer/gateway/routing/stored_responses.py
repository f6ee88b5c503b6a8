"""Lead a request about a stored response to the replica that has it, if the request has the key that made it."""

import re

from msgspec.structs import replace

from gpulayer.core.gateway.response_ids import Stored, opened
from gpulayer.gateway.http.replies import Refusal
from gpulayer.gateway.routing.destination import Destination
from gpulayer.gateway.routing.keys import Grant

# These patterns are for normal paths (engine_paths.py).
is_responses_path = re.compile(rb"(?i)(?:/v1)?/responses(?:/|\Z)").match
_ID = re.compile(rb"(?i)(?:/v1)?/responses/(?!(?:compact|input_tokens|render)\Z)([^/]+)")


def id_in(normal_path: bytes) -> bytes | None:
    found = _ID.match(normal_path)
    return None if found is None else found[1]


def stored_response(id: bytes, grant: Grant) -> Stored:
    """Open an id with one of the request's keys, or as one that was made without a key. Raises Refusal."""
    for digest in (*(key.digest for key in grant.keys), ""):
        if (stored := opened(id, digest)) is not None:
            return stored
    raise not_found()


def at_replica(stored: Stored, first: Destination) -> Destination:
    """Return the one of a request's destinations that has the response, and no alternative. Raises Refusal."""
    for each in (first, *first.others):
        if each.service.spec.job == stored.job:
            return replace(each, others=(), preferred=stored.replica)
    raise not_found()


def not_found() -> Refusal:
    """Return the same refusal whether a response is another key's or does not exist."""
    hint = "use the key and the model that made it; a replica loses its responses when it stops"
    return Refusal(404, "not_found", "this key has no stored response with this id", hint)
