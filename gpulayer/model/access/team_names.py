"""Give `team:NAME` its meaning in a list of people: the members that the team has at that moment."""

from collections.abc import Collection, Iterable, Mapping

from gpulayer.model.errors import NotFound, Refused
from gpulayer.model.scheduling.team import TEAM_PREFIX

type Members = Mapping[str, Collection[str]]
"""By the name of the team."""
_SHOWN_MAX = 20


def is_team(name: str) -> bool:
    return name.startswith(TEAM_PREFIX)


def people_meant_by(name: str, teams: Members) -> list[str]:
    """Return a team's members for `team:NAME`, and any other name as it is. Raises NotFound or Refused."""
    if not is_team(name):
        return [name]
    team = name.removeprefix(TEAM_PREFIX)
    if team not in teams:
        hint = f"use one of {some(sorted(teams))}" if teams else "create it with gpulayer team set"
        raise NotFound(f"team {team!r:.70} not found", hint=hint)
    if not teams[team]:
        raise Refused(f"team {team} has no members", hint=f"add them with gpulayer team set {team} --members")
    return sorted(teams[team])


def notes_on_teams(names: Iterable[str], teams: Members) -> list[str]:
    """Say that each `team:NAME` counts once, and whom it shares with other teams."""
    notes = []
    for name in filter(is_team, names):
        team = name.removeprefix(TEAM_PREFIX)
        members = set(teams[team])
        notes.append(f"{name} means its present members ({len(members)}), once, and not those who join later")
        for other in sorted(teams.keys() - {team}):
            if shared := members.intersection(teams[other]):
                notes.append(f"also in the team {other}: {some(sorted(shared))}")
    return notes


def some(names: list[str]) -> str:
    more = len(names) - _SHOWN_MAX
    return ", ".join(names[:_SHOWN_MAX]) + (f" and {more} more" if more > 0 else "")
