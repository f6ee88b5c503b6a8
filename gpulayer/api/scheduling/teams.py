"""List, set and remove teams. Everybody may list them, just as everybody sees who owns a job and who has a limit."""

from typing import Annotated, TypeAlias

from msgspec import Meta, Struct
from starlette.requests import Request

from gpulayer.api.http.operations import operation
from gpulayer.api.http.request_context import ClusterView, node_of, view_of
from gpulayer.core.cluster.applied import Rejected, error_of
from gpulayer.core.cluster.commands import RemoveTeam, SetTeam
from gpulayer.core.cluster.trials import tried_on
from gpulayer.core.views.resolve import resolve_node
from gpulayer.core.views.team_changes import (
    Work,
    change_of,
    limit_commands,
    notes_on_team,
    notes_on_work,
    staying_work,
    stranded_work,
)
from gpulayer.core.views.teams import gpus_milli_of
from gpulayer.model.access.owners import OWNER_PATTERN
from gpulayer.model.access.team_names import notes_on_teams, people_meant_by
from gpulayer.model.ids import NAME_PATTERN
from gpulayer.model.jobs.names.name_lists import NODE_NAME_PATTERN
from gpulayer.model.scheduling.guests import hosts_of
from gpulayer.model.scheduling.team import HOSTS_MAX, MEMBERS_MAX, TEAM_PREFIX, Team
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.units import share
from gpulayer.wire.api.request_structs import hint
from gpulayer.wire.api.responses.teams import TeamChangeJson, TeamJson, TeamsJson, TeamWorkJson
from gpulayer.wire.api.schema import doc

_WORK_MAX = 1000
_Member: TypeAlias = Annotated[str, Meta(pattern=f"^(?:{OWNER_PATTERN.pattern}|{TEAM_PREFIX}{NAME_PATTERN.pattern})$")]
_Host: TypeAlias = Annotated[str, Meta(pattern=f"^{NODE_NAME_PATTERN}$")]


class TeamRequestBody(Struct, frozen=True):
    members: Annotated[
        Annotated[tuple[_Member, ...], Meta(min_length=0, max_length=MEMBERS_MAX)] | None,
        doc("All its members: names, token:ID, or team:NAME for a team's present members. Default: unchanged."),
        hint("use a person's name, token:ID or team:NAME"),
    ] = None
    nodes: Annotated[
        Annotated[tuple[_Host, ...], Meta(min_length=0, max_length=HOSTS_MAX)] | None,
        doc("The names of all its hosts. A host of another team passes to this one. Default: unchanged."),
    ] = None


class _ChangeQuery(Struct, frozen=True):
    dry_run: Annotated[bool, doc("Report the change without making it.")] = False


@operation("GET", "/v1/teams", role="read", users="all")
async def teams(request: Request) -> TeamsJson:
    """List the teams with their members, hosts and GPUs, and the hosts that are common."""
    view = view_of(request)
    return {
        "teams": [_document(view, view.state, name) for name in sorted(view.state.teams)],
        "common_nodes": sorted(set(view.node_names.values()) - view.state.team_hosts.keys()),
    }


@operation("POST", "/v1/teams/{team}", role="admin", errors=(404, 409, 507))
async def set_team(request: Request, query: _ChangeQuery, body: TeamRequestBody) -> TeamChangeJson:
    """Create a team, or replace its lists. This stops nothing, and changes nobody's access."""
    view = view_of(request)
    present = {name: team.members for name, team in view.state.teams.items()}
    members = nodes = None
    if body.members is not None:
        members = tuple(
            sorted({each for name in dict.fromkeys(body.members) for each in people_meant_by(name, present)})
        )
    if body.nodes is not None:
        nodes = tuple(_host_named(view, name) for name in body.nodes)
    command = SetTeam(name=request.path_params["team"], members=members, nodes=nodes)
    changed = await _change(request, command, is_dry_run=query.dry_run)
    # `--members team:vision,carol` is the way to add one member, and needs no warning.
    own = TEAM_PREFIX + request.path_params["team"]
    changed["notes"] += notes_on_teams(sorted(set(body.members or ()) - {own}), present)
    return changed


def _host_named(view: ClusterView, name: str) -> str:
    """A team's host that has left the cluster can stay in a list. Any other name has to be a node's."""
    return name if name in view.state.team_hosts else view.node_names[resolve_node(view.node_names, name)]


@operation("DELETE", "/v1/teams/{team}", role="admin", errors=(404, 409, 507))
async def remove_team(request: Request, query: _ChangeQuery) -> TeamChangeJson:
    """Remove a team. Its hosts become common, and its members keep their access."""
    return await _change(request, RemoveTeam(name=request.path_params["team"]), is_dry_run=query.dry_run)


async def _change(request: Request, command: SetTeam | RemoveTeam, *, is_dry_run: bool) -> TeamChangeJson:
    before = view_of(request).state
    if not is_dry_run:
        await node_of(request).cluster.propose(command)
    view = view_of(request)
    after = tried_on(before, [command]) if is_dry_run else view.state
    if isinstance(after, Rejected):
        raise error_of(after)
    change = change_of(before, after, command.name)
    staying = staying_work(before, after)
    stranded = stranded_work(before, after)
    return {
        "team": _document(view, after, command.name),
        "joined": change.joined,
        "left": change.left,
        "gained_nodes": {host: earlier or None for host, earlier in change.gained.items()},
        "released_nodes": change.released,
        "staying": _work_json(staying),
        "stranded": _work_json(stranded),
        "limit_commands": list(limit_commands(before, after, command.name)),
        "notes": [*notes_on_team(before, after, command.name), *notes_on_work(after, staying, stranded)],
    }


def _work_json(work: list[Work]) -> list[TeamWorkJson]:
    return [
        {"kind": each.kind, "id": each.id, "name": each.name, "owner": each.owner, "nodes": list(each.nodes)}
        for each in work[:_WORK_MAX]
    ]


def _document(view: ClusterView, state: ClusterState, name: str) -> TeamJson:
    hosts = hosts_of(state, name)
    milli = gpus_milli_of(state, name, view.usage)
    return {
        "name": name,
        "members": sorted(state.teams.get(name, Team()).members),
        "nodes": hosts,
        "absent_nodes": sorted(set(hosts) - set(view.node_names.values())),
        "gpus": {
            "total": share(milli["total"]),
            "in_use": share(milli["in_use"]),
            "lent": share(milli["lent"]),
            "idle": share(milli["idle"]),
        },
    }
