"""Turn the teams' tables of a description into the commands that set them, one after the other. Pure."""

from collections.abc import Iterable, Sequence

from gpulayer.core.cluster.commands import SetTeam
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.scheduling.guests import hosts_of
from gpulayer.model.scheduling.team import Team
from gpulayer.model.state.cluster import ClusterState
from gpulayer.optional.apply.core.description import Wanted


def with_whole_teams(state: ClusterState, wanted: Sequence[Wanted]) -> list[Wanted]:
    """Fill in the lists that the tables leave out, and let a host pass from one team to another in one step."""
    tables = [each.value for each in wanted if isinstance(each.value, SetTeam)]
    takers = _takers(tables)
    whole: dict[str, SetTeam] = {}
    for table in tables:
        members = state.teams.get(table.name, Team()).members if table.members is None else table.members
        not_yet_taken = (host for host in hosts_of(state, table.name) if takers.get(host) not in whole)
        # A host that a later table takes stays until then. If it were common in between, a backlog would fill it.
        kept = (host for host in not_yet_taken if host in takers or table.nodes is None)
        nodes = {*kept, *(table.nodes or ())}
        whole[table.name] = SetTeam(name=table.name, members=tuple(sorted(set(members))), nodes=tuple(sorted(nodes)))
    return [each._replace(value=whole[each.id]) if each.kind == "teams" else each for each in wanted]


def _takers(tables: Iterable[SetTeam]) -> dict[str, str]:
    """Return the team that names each host. Raises InvalidRequest if two do."""
    takers: dict[str, str] = {}
    for table in tables:
        for host in table.nodes or ():
            if (first := takers.setdefault(host, table.name)) != table.name:
                problem = f"teams.{first} also has the host {host}"
                raise InvalidRequest(problem, hint="remove it from one of them", field=f"teams.{table.name}.nodes")
    return takers
