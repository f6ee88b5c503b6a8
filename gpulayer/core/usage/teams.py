"""Divide GPU time among the teams of that time. The ledger knows only owners and hosts, because a job has no team.

For example, bob is in vision and in speech. An hour on a host of vision counts for vision, and an hour on a common host
counts half for each. An hour on a host of robots also counts half for each, as borrowed, and robots has lent it.

The teams' hours therefore add up to the cluster's, and as much is lent as is borrowed.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from gpulayer.core.usage.spans import Stay, to_ms
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.units import time_of

NO_TEAM = ""
_END_MS = 2**62
_NOTE = "A person in several teams counts for the team that owns the host, and elsewhere in equal parts for each."


@dataclass(slots=True)
class TeamUse:
    held: float = 0.0
    """By the members, including what they have borrowed."""
    lent: float = 0.0
    borrowed: float = 0.0


def stays_of(state: ClusterState) -> dict[str, list[Stay]]:
    """Return the teams of each `node` and each `owner` over all time, apart from those that never had one."""
    hosts = [(name, host.team) for name, host in state.team_hosts.items()]
    people = [(member, name) for name, team in state.teams.items() for member in team.members]
    newest_first = [(to_ms(change.at_utc), change) for change in reversed(state.team_history.changes)]
    return {
        "node": list(_stays(hosts, ((at_ms, change.hosts) for at_ms, change in newest_first))),
        "owner": list(_stays(people, ((at_ms, change.people) for at_ms, change in newest_first))),
    }


def _stays(today: Iterable[tuple[str, str]], moves: Iterable[tuple[int, Iterable[tuple[str, str]]]]) -> Iterator[Stay]:
    """Go back in time. Each move ends a stay, and undoing it gives the teams of the stay before."""
    teams: defaultdict[str, set[str]] = defaultdict(set)
    for name, team in today:
        teams[name].add(team)
    until_ms: dict[str, int] = {}
    for at_ms, pairs in moves:
        for name, team in pairs:
            if at_ms < (end_ms := until_ms.get(name, _END_MS)):
                yield Stay(name, at_ms, end_ms, " ".join(sorted(teams[name])))
                until_ms[name] = at_ms
            teams[name] ^= {team}
    for name, first in teams.items():
        yield Stay(name, 0, until_ms.get(name, _END_MS), " ".join(sorted(first)))


def notes_on(state: ClusterState, since_ms: int) -> list[str]:
    forgotten_utc = state.team_history.forgotten_until_utc
    if since_ms >= to_ms(forgotten_utc):
        return [_NOTE]
    return [
        _NOTE,
        f"Hours before {time_of(forgotten_utc):%Y-%m-%d %H:%M} UTC count for the teams as they were at that time.",
    ]


def by_team(
    records: Iterable[tuple[Mapping[str, str], float]], columns: Sequence[str]
) -> dict[tuple[str, ...], TeamUse]:
    """Sum GPU time by `columns`, which are `team` and keys of the accounts.

    An account also has `node_teams` and `owner_teams`, which are the `teams` of a Stay.
    """
    uses: defaultdict[tuple[str, ...], TeamUse] = defaultdict(TeamUse)

    def use_of(team: str, account: Mapping[str, str]) -> TeamUse:
        return uses[tuple(team if column == "team" else account[column] for column in columns)]

    for account, milli_ms in records:
        teams = account["owner_teams"].split() or [NO_TEAM]
        host_team = account["node_teams"]
        if host_team and host_team in teams:
            use_of(host_team, account).held += milli_ms
            continue
        for each in teams:
            use_of(each, account).held += milli_ms / len(teams)
            if host_team:
                use_of(each, account).borrowed += milli_ms / len(teams)
        if host_team:
            use_of(host_team, account).lent += milli_ms
    return dict(uses)
