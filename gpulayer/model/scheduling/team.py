"""A team and its hosts, as the replicated state stores them. guests.py has the rules that follow from them."""

from msgspec import Struct

TEAM_PREFIX = "team:"
"""In a list of people, `team:NAME` stands for that team's present members."""
TEAMS_MAX = 200
# A team's two lists are one log entry.
MEMBERS_MAX = 5000
HOSTS_MAX = 1000
# How often a host or a person can enter or leave a team before the oldest change is forgotten. That takes about 2 MB.
MOVES_MAX = 50_000


class Team(Struct, frozen=True, kw_only=True):
    members: frozenset[str] = frozenset()
    """Owners' names, which need not have signed in."""


class TeamHost(Struct, frozen=True, kw_only=True):
    """A host that a team owns. It is known by its name, so it stays the team's when it is installed again."""

    team: str
    since_utc: float


class TeamMoves(Struct, frozen=True, kw_only=True):
    """The hosts and people that one change has moved, each with the team that it has entered or left."""

    at_utc: float
    hosts: frozenset[tuple[str, str]] = frozenset()
    people: frozenset[tuple[str, str]] = frozenset()


class TeamHistory(Struct, frozen=True, kw_only=True):
    """Undoing these changes leads from today's teams to those of any earlier time (core/usage/teams.py)."""

    changes: tuple[TeamMoves, ...] = ()
    """Oldest first."""
    forgotten_until_utc: float = 0.0
