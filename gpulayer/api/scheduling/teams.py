"""List, set and remove teams. Everybody may list them, just as everybody sees who owns a job and who has a limit."""

from typing import Annotated

from msgspec import Meta, Struct
from starlette.requests import Request

from gpulayer.api.http.operations import operation
from gpulayer.api.http.request_context import ClusterView, node_of, view_of
from gpulayer.core.cluster.commands import RemoveTeam, SetTeam
from gpulayer.core.views.teams import gpus_milli_of
from gpulayer.model.scheduling.guests import hosts_of
from gpulayer.model.scheduling.team import HOSTS_MAX, MEMBERS_MAX, Team
from gpulayer.model.units import share
from gpulayer.wire.api.responses.teams import TeamChangeJson, TeamJson, TeamsJson
from gpulayer.wire.api.schema import doc


class TeamBody(Struct, frozen=True):
    members: Annotated[
        Annotated[tuple[str, ...], Meta(min_length=0, max_length=MEMBERS_MAX)] | None,
        doc(
            "All its members: names, token:ID, or team:NAME for a team's present members. Default: unchanged."
        ),
    ] = None
    nodes: Annotated[
        Annotated[tuple[str, ...], Meta(min_length=0, max_length=HOSTS_MAX)] | None,
        doc("The names of all its hosts. A host of another team passes to this one. Default: unchanged."),
    ] = None


@operation("GET", "/v1/teams", role="read", users="all")
async def teams(request: Request) -> TeamsJson:
    """List the teams with their members, hosts and GPUs, and the hosts that are common."""
    view = view_of(request)
    return {
        "teams": [_document(view, name) for name in sorted(view.state.teams)],
        "common_nodes": sorted(set(view.node_names.values()) - view.state.team_hosts.keys()),
    }


@operation("POST", "/v1/teams/{team}", role="admin", errors=(404, 409, 507))
async def set_team(request: Request, body: TeamBody) -> TeamChangeJson:
    """Create a team, or replace its lists. This stops nothing, and changes nobody's access."""
    return await _change(request, SetTeam(name=request.path_params["team"], members=body.members, nodes=body.nodes))


@operation("DELETE", "/v1/teams/{team}", role="admin", errors=(404, 409, 507))
async def remove_team(request: Request) -> TeamChangeJson:
    """Remove a team. Its hosts become common, and its members keep their access."""
    return await _change(request, RemoveTeam(name=request.path_params["team"]))


async def _change(request: Request, command: SetTeam | RemoveTeam) -> TeamChangeJson:
    cluster = node_of(request).cluster
    were = cluster.state.teams.get(command.name, Team()).members
    await cluster.propose(command)
    team = _document(view_of(request), command.name)
    are = set(team["members"])
    return {"team": team, "joined": sorted(are - were), "left": sorted(were - are), "notes": []}


def _document(view: ClusterView, name: str) -> TeamJson:
    hosts = hosts_of(view.state, name)
    milli = gpus_milli_of(view.state, name, view.usage)
    return {
        "name": name,
        "members": sorted(view.state.teams.get(name, Team()).members),
        "nodes": hosts,
        "absent_nodes": sorted(set(hosts) - set(view.node_names.values())),
        "gpus": {
            "total": share(milli["total"]),
            "in_use": share(milli["in_use"]),
            "lent": share(milli["lent"]),
            "idle": share(milli["idle"]),
        },
    }
