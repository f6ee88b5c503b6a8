"""Record when hosts and people have entered and left teams, so that a report of the past does not change."""

from msgspec.structs import replace

from gpulayer.model.access.standing import readmits
from gpulayer.model.scheduling.team import MOVES_MAX, Team, TeamHistory, TeamMoves
from gpulayer.model.state.cluster import ClusterState


def recorded(before: ClusterState, after: ClusterState) -> ClusterState:
    were, are = ({(name, host.team) for name, host in each.team_hosts.items()} for each in (before, after))
    people = set[tuple[str, str]]()
    for name in before.teams.keys() | after.teams.keys():
        old, new = (each.teams.get(name, Team()).members for each in (before, after))
        if old is not new:
            people.update((person, name) for person in old ^ new)
    if were == are and not people:
        return after
    moves = TeamMoves(at_utc=after.time_utc, hosts=frozenset(were ^ are), people=frozenset(people))
    history = replace(after.team_history, changes=(*after.team_history.changes, moves))
    return replace(after, team_history=_bounded(history))


def _bounded(history: TeamHistory) -> TeamHistory:
    count = 0
    for at, change in reversed(list(enumerate(history.changes))):
        count += len(change.hosts) + len(change.people)
        if count > MOVES_MAX:
            return TeamHistory(changes=history.changes[at + 1 :], forgotten_until_utc=change.at_utc)
    return history


def inferred(state: ClusterState) -> TeamHistory:
    """Return what a state without a history still shows: since when a host is its team's, and who was removed."""
    changes = [
        TeamMoves(at_utc=host.since_utc, hosts=frozenset({(name, host.team)}))
        for name, host in sorted(state.team_hosts.items())
    ]
    admitted = {token.user for token in state.tokens.values() if token.user and readmits(token, token.user)}
    admitted.update(*(team.members for team in state.teams.values()))
    gone = ((name, person) for name, person in state.removed_people.items() if name not in admitted)
    if former := frozenset(
        (name, team) for name, person in gone for team in person.former_teams if team in state.teams
    ):
        changes.append(TeamMoves(at_utc=state.time_utc, people=former))
    return TeamHistory(changes=tuple(sorted(changes, key=lambda change: change.at_utc)))
