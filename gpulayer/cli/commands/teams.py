"""gpulayer team list, set and remove."""

from typing import Annotated

from cyclopts import Parameter

from gpulayer.cli.access.people_report import note_all
from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.options import Json
from gpulayer.cli.render import Row, note, print_json, print_line, print_table
from gpulayer.files.people_list import people_in
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.units import counted
lazy from gpulayer.wire.api.responses.teams import TeamChangeJson, TeamJson

# An empty file or an unset variable must not empty a list, so that takes a word.
_NONE = "none"
_HEADERS = ("TEAM", "HOSTS", "GPUS", "IN USE", "LENT", "IDLE", "MEMBERS")


@Help(examples={"List the teams.": "gpulayer team list"})
def team_list(*, json: Json = False, connection: Connection = LOCAL) -> None:
    """List the teams with their hosts and members. Members hold the GPUs IN USE, and others those LENT."""
    found = connection.client().teams()
    if json:
        print_json(found)
    elif not found["teams"]:
        note("there are no teams, so every host is common; see gpulayer team set --help")
    else:
        print_table(_HEADERS, [_row(team) for team in found["teams"]], names=("HOSTS",), is_whole_elsewhere=True)
        print_line(f"common hosts: {', '.join(found['common_nodes']) or _NONE}")


def _row(team: TeamJson) -> Row:
    gpus = team["gpus"]
    amounts = (f"{each:g}" for each in (gpus["total"], gpus["in_use"], gpus["lent"], gpus["idle"]))
    hosts = (f"{host} (absent)" if host in team["absent_nodes"] else host for host in team["nodes"])
    return Row((team["name"], ", ".join(hosts) or "-", *amounts, ", ".join(team["members"]) or "-"))


@Help(
    examples={
        "Give a group its two hosts.": "gpulayer team set vision --members alice,bob --nodes gpu1,gpu2",
        "Add one member.": "gpulayer team set vision --members team:vision,carol",
        "Make its hosts common.": "gpulayer team set vision --nodes none",
    }
)
def team_set(
    name: str,
    /,
    *,
    members: Annotated[str | None, Parameter(metavar="PEOPLE")] = None,
    nodes: Annotated[str | None, Parameter(metavar="NAMES")] = None,
    json: Json = False,
    connection: Connection = LOCAL,
) -> None:
    """Create a team, or replace its members or its hosts. Nothing is stopped, and nobody's access changes.

    Others can start only --preemptible work on a team's hosts, and any job of a member stops that work.

    Parameters
    ----------
    name
        The team's name, such as vision.
    members
        All its members, as alice,bob or as @FILE with one on each line, or none. A member can also be token:ID, and
        team:NAME stands for a team's present members. Default: unchanged.
    nodes
        All its hosts, as gpu1,gpu2, or none. A host of another team passes to this one. Default: unchanged.
    """
    changed = connection.client().set_team(name, members=_members_in(members), nodes=_nodes_in(nodes))
    team = changed["team"]
    summary = f"team {name}: {counted(len(team['members']), 'member')}, {counted(len(team['nodes']), 'host')}"
    _print_change(changed, summary, json=json)


def _members_in(argument: str | None) -> list[str] | None:
    if argument is None:
        return None
    return [] if argument == _NONE else [each.name for each in people_in([argument], takes_tokens=True)]


def _nodes_in(argument: str | None) -> list[str] | None:
    if argument is None:
        return None
    names = argument.replace(",", " ").split()
    if not names:
        raise InvalidRequest("--nodes names no host", hint=f"to make the team's hosts common, use --nodes {_NONE}")
    return [] if argument == _NONE else names


@Help(examples={"Remove a team.": "gpulayer team remove vision"})
def team_remove(name: str, /, *, json: Json = False, connection: Connection = LOCAL) -> None:
    """Remove a team. Its hosts become common, and its members keep their access and their limits.

    Parameters
    ----------
    name
        A name from `gpulayer team list`.
    """
    _print_change(connection.client().remove_team(name), f"removed the team {name}", json=json)


def _print_change(changed: TeamChangeJson, summary: str, *, json: bool) -> None:
    if json:
        print_json(changed)
        return
    print_line(summary)
    for label, names in (("joined", changed["joined"]), ("left", changed["left"])):
        if names:
            print_line(f"{label}: {', '.join(names)}")
    note_all(changed["notes"])
