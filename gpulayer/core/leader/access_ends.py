"""Announce the end of a person's access a week ahead, and commit its passing. Pure; runs by the leader's wall clock."""

import math

from gpulayer.core.cluster.access.person_access import has_room_for
from gpulayer.core.cluster.commands import AnnounceEnd, NoteEndDate
from gpulayer.model.access.logins import coming_ends, logins_by_name
from gpulayer.model.access.standing import record_of, restricted_standings
from gpulayer.model.state.cluster import ClusterState

# The commands of one round. The next round continues.
COMMANDS_MAX = 100
# An announcement may be this late, so that an idle leader does not go through all people every second.
PAUSE_SECONDS = 60.0

type _Command = AnnounceEnd | NoteEndDate


class AccessEnds:
    def __init__(self) -> None:
        self._sources: tuple[object, ...] = ()
        self._checked_at_utc = 0.0
        self._next_check_utc = 0.0

    def due(self, state: ClusterState, now_utc: float) -> list[_Command]:
        """Return the commands to propose now. They may be repeated."""
        sources = (state.people, state.removed_people, state.tokens)
        is_unchanged = sources == self._sources and self._checked_at_utc <= now_utc < self._next_check_utc
        if is_unchanged:
            return []
        end_dates = {
            name: each.end_date_utc
            for name, each in restricted_standings(state).items()
            if each.end_date_utc is not None and not each.is_removed
        }
        commands = [*_passings(state, end_dates, now_utc), *_announcements(state, end_dates, now_utc)]
        next_end_utc = min((each for each in end_dates.values() if each > now_utc), default=math.inf)
        self._sources = sources
        self._checked_at_utc = now_utc
        self._next_check_utc = now_utc if commands else min(next_end_utc, now_utc + PAUSE_SECONDS)
        return commands[:COMMANDS_MAX]


def _passings(state: ClusterState, end_dates: dict[str, float], now_utc: float) -> list[_Command]:
    """A clock that was ahead may have ended somebody's access, so this also works in the other direction."""
    commands: list[_Command] = []
    for name, end_utc in end_dates.items():
        has_passed = end_utc <= now_utc
        if has_passed != record_of(state, name).has_ended:
            commands.append(NoteEndDate(name=name, end_date_utc=end_utc, has_passed=has_passed))
    return commands


def _announcements(state: ClusterState, end_dates: dict[str, float], now_utc: float) -> list[_Command]:
    logins = logins_by_name(state)
    commands: list[_Command] = []
    for name in sorted({*logins, *end_dates}):
        person = record_of(state, name)
        ends = [end for end in coming_ends(person, logins.get(name, []), now_utc) if end > person.announced_end_utc]
        if ends and not person.is_suspended and has_room_for(state, name):
            commands.append(AnnounceEnd(name=name, ends_at_utc=ends[0]))
    return commands
