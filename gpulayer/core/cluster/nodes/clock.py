"""Apply the jumps of cluster time, and take back one that a wrong clock has caused.

When time goes back, whatever had expired stays expired, and every other deadline keeps the time that it had left.
A clock that is only hours behind may itself be the wrong one, so tokens and drains then keep their announced ends.
"""

from collections.abc import Callable, Mapping
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.core.cluster.applied import Accepted, Applied, event_of, rejected
from gpulayer.core.cluster.commands import RewindTime, SkipTime
from gpulayer.core.cluster.scheduling.gpu_totals import without_jump
from gpulayer.model import history
from gpulayer.model.access.calendar import day_of
from gpulayer.model.access.token_counts import HOUR_SECONDS, Account, Counts, Period, Spent, TokenLedger, add_rows
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.schedule import Schedule
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.units import format_duration

DAY_SECONDS = 86400.0
# Clocks that differ by less would set the time back and forth with each change of the leader.
REWIND_SECONDS_MIN = 600.0
_CHOSEN_TIMES = ("begin_utc", "end_date_utc")


def longest_jump(state: ClusterState, at_utc: float) -> float:
    """Return `longest_jump_seconds` after an entry at this time."""
    seconds = at_utc - state.time_utc
    is_recorded = seconds > DAY_SECONDS and state.time_utc > 0 and history.rewinds_time(state)
    return max(seconds, state.longest_jump_seconds) if is_recorded else state.longest_jump_seconds


def skip_time(state: ClusterState, command: SkipTime) -> Applied:
    if not 0 <= command.since_utc < state.time_utc:
        return rejected(state, "refused", "the clock has not jumped")
    text = f"the leader's clock has jumped ahead by {format_duration(state.time_utc - command.since_utc)}"
    event = event_of(state, "clock.jumped", text, data=(("since_utc", repr(command.since_utc)),))
    return Applied(state=without_jump(state, command.since_utc), result=Accepted(), events=(event,))


def may_rewind(state: ClusterState, to_utc: float) -> bool:
    """Time goes back only about as far as it has jumped. A clock that is further behind is itself the wrong one."""
    earliest_utc = state.certain_time_utc - DAY_SECONDS
    return history.rewinds_time(state) and earliest_utc <= to_utc <= state.time_utc - REWIND_SECONDS_MIN


def is_doubtful(state: ClusterState, to_utc: float) -> bool:
    """Return whether the difference is that of a time zone, which says nothing about which clock is right."""
    return state.time_utc - to_utc < DAY_SECONDS


def rewind_time(state: ClusterState, command: RewindTime) -> Applied:
    to_utc = command.to_utc
    if not may_rewind(state, to_utc):
        return rejected(state, "refused", "cluster time has not jumped ahead by that much")
    seconds = state.time_utc - to_utc

    def corrected(utc: float) -> float:
        return utc - seconds if utc > state.time_utc else min(utc, to_utc)

    after: ClusterState = _with_times(state, corrected)
    # These expire by the wall clock, so only those that were made under the wrong one are wrong.
    tokens = {
        id: each if _is_of_wrong_clock(old.created_at_utc, old.expires_at_utc, to_utc) else old
        for (id, each), old in zip(after.tokens.items(), state.tokens.values(), strict=True)
    }
    people = {
        name: each if _is_of_wrong_clock(old.signed_in_at_utc, old.keys_lapse_at_utc, to_utc) else old
        for (name, each), old in zip(after.people.items(), state.people.values(), strict=True)
    }
    after = replace(
        after,
        tokens=tokens,
        people=people,
        token_ledger=_ledger_at(state.token_ledger, to_utc),
        longest_jump_seconds=max(0.0, state.longest_jump_seconds - seconds),
    )
    if is_doubtful(state, to_utc) and history.doubts_time_zones(state):
        after = _with_announced_ends(after, state)
    event = event_of(after, "clock.corrected", f"cluster time was {format_duration(seconds)} ahead, and is set back")
    return Applied(state=after, result=Accepted(), events=(event,))


def _with_announced_ends(after: ClusterState, before: ClusterState) -> ClusterState:
    def is_ahead(ends_utc: float | None) -> bool:
        return ends_utc is not None and ends_utc > before.time_utc

    tokens = {id: each for id, each in before.tokens.items() if is_ahead(each.expires_at_utc)}
    people = {name: each for name, each in before.people.items() if is_ahead(each.keys_lapse_at_utc)}
    drains = {id: each.drained_by_utc for id, each in before.nodes.items() if is_ahead(each.drained_by_utc)}
    nodes = {id: replace(each, drained_by_utc=drains.get(id, each.drained_by_utc)) for id, each in after.nodes.items()}
    return replace(after, tokens={**after.tokens, **tokens}, people={**after.people, **people}, nodes=nodes)


def _is_of_wrong_clock(made_utc: float, ends_utc: float | None, now_utc: float) -> bool:
    return now_utc < made_utc <= (ends_utc or made_utc)


def _with_times(value: Any, corrected: Callable[[float], float], name: str = "") -> Any:
    """Correct every field whose name ends in `_utc`. Users have chosen the times of schedules and _CHOSEN_TIMES."""
    if isinstance(value, JobSpec | Schedule) or name in _CHOSEN_TIMES:
        return value
    if isinstance(value, int | float) and name.endswith("_utc"):
        return corrected(value)
    if isinstance(value, Struct):
        fields = {each: _with_times(getattr(value, each), corrected, each) for each in value.__struct_fields__}
        return replace(value, **fields)
    if isinstance(value, Mapping):
        return {key: _with_times(each, corrected) for key, each in value.items()}
    if type(value) is tuple:
        return tuple(_with_times(each, corrected) for each in value)
    return value


def _ledger_at(ledger: TokenLedger, now_utc: float) -> TokenLedger:
    """Count the tokens of all later hours in the current one. A budget would otherwise never be renewed."""
    hour = int(now_utc // HOUR_SECONDS)
    earlier = tuple(each for each in ledger.periods if each.until_hour <= hour)
    rows: dict[Account, Counts] = {}
    for later in ledger.periods[len(earlier) :]:
        add_rows(rows, sorted(later.rows.items()))

    def until_today(spent: Mapping[str, Spent]) -> dict[str, Spent]:
        return {name: replace(each, day=min(each.day, day_of(now_utc))) for name, each in spent.items()}

    return replace(
        ledger,
        periods=(*earlier, Period(hour, hour + 1, rows)) if rows else earlier,
        spent=until_today(ledger.spent),
        spent_by_owner=until_today(ledger.spent_by_owner),
        spent_outside=until_today(ledger.spent_outside),
        used_at_utc={id: min(at_utc, now_utc) for id, at_utc in ledger.used_at_utc.items()},
    )
