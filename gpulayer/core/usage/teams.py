"""Divide GPU time among today's teams. The ledger knows only owners and hosts, because a job has no team.

For example, bob is in vision and in speech. An hour on a host of vision counts for vision, and an hour on a common host
counts half for each. An hour on a host of robots also counts half for each, as borrowed, and robots has lent it.

The teams' hours therefore add up to the cluster's, and as much is lent as is borrowed.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from msgspec import Struct

from gpulayer.model.access.standing import readmits
from gpulayer.model.scheduling.guests import team_of_host
from gpulayer.model.state.cluster import ClusterState

NO_TEAM = ""
NOTES = (
    "The report uses today's members, also for the past. A removed person counts for their last teams.",
    "A person in several teams counts for the team that owns the host, and elsewhere in equal parts for each.",
    "Lent and borrowed hours count from when a host was given to its present team.",
)


class Held(Struct, frozen=True, kw_only=True):
    """An owner's GPU time on one host."""

    account: Mapping[str, str]
    """Fields of Account, including `owner` and `node`."""
    milli_ms: float
    since_given: float
    """The part of it since the host was given to its team. It is 0 on a common host."""


@dataclass(slots=True)
class TeamUse:
    held: float = 0.0
    """By the members, including what they have borrowed."""
    lent: float = 0.0
    borrowed: float = 0.0


def _memberships(state: ClusterState) -> dict[str, list[str]]:
    """Return each person's teams. A bill is often made after a removal, so that does not move a person's hours."""
    memberships: defaultdict[str, list[str]] = defaultdict(list)
    for name, team in state.teams.items():
        for member in team.members:
            memberships[member].append(name)
    readmitted = {token.user for token in state.tokens.values() if token.user and readmits(token, token.user)}
    for name, person in state.removed_people.items():
        former = [team for team in person.former_teams if team in state.teams]
        if former and name not in memberships and name not in readmitted:
            memberships[name] = former
    return memberships


def by_team(state: ClusterState, records: Iterable[Held], columns: Sequence[str]) -> dict[tuple[str, ...], TeamUse]:
    """Sum the records by `columns`, which are `team` and fields of their accounts."""
    memberships = _memberships(state)
    uses: defaultdict[tuple[str, ...], TeamUse] = defaultdict(TeamUse)

    def use_of(team: str, record: Held) -> TeamUse:
        return uses[tuple(team if column == "team" else record.account[column] for column in columns)]

    for record in records:
        teams = memberships.get(record.account["owner"], [NO_TEAM])
        host_team = team_of_host(state, record.account["node"])
        at_home = record.since_given if host_team in teams else 0.0
        borrowed = record.since_given - at_home
        elsewhere = record.milli_ms - at_home
        if at_home:
            use_of(host_team, record).held += at_home
        if borrowed:
            use_of(host_team, record).lent += borrowed
        if elsewhere > 0:
            for each in teams:
                use = use_of(each, record)
                use.held += elsewhere / len(teams)
                use.borrowed += borrowed / len(teams)
    return dict(uses)
