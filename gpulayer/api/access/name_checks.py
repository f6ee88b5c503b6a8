"""Check the names of people whom an admin is about to add."""

from collections.abc import Sequence

from starlette.requests import Request

from gpulayer.api.access.account_survey import survey
from gpulayer.api.access.new_tokens import check_user_name
from gpulayer.api.http.request_context import node_of
from gpulayer.core.views.inheritance import inheritance_of
from gpulayer.core.views.people import people_of
from gpulayer.model.access.owners import USER_PATTERN
from gpulayer.model.errors import Refused
from gpulayer.model.state.cluster import ClusterState
from gpulayer.wire.api.responses.people import PeopleJson


async def with_checks(request: Request, listed: PeopleJson, names: Sequence[str]) -> PeopleJson:
    """Add what the cluster and its nodes already have under each name."""
    state = node_of(request).cluster.state
    unusable = {name: problem for name in names if (problem := _problem(state, name))}
    usable = [name for name in names if name not in unusable]
    found = await survey(request, usable)
    views = people_of(state, {})
    inherits = {name: inheritance_of(state, name, views.get(name), found.of(name)) for name in usable}
    return {**listed, "inherits": inherits, "unusable": unusable, "silent_nodes": found.silent_nodes}


def _problem(state: ClusterState, name: str) -> str:
    if not USER_PATTERN.fullmatch(name):
        return "it is not the name of a Unix account"
    try:
        check_user_name(state, "user", name)
    except Refused as error:
        return error.message.removeprefix("user: ")
    return ""
