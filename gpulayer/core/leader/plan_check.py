"""Plans of the log, made again by whoever has it: to see whether another leader's is the one that its inputs give, and
to tell what each node said when a replica was placed.

A plan that is another costs nothing by itself: apply checks each placement, whoever chose it. But it tells that two
nodes have made different things of the same log, or that one of them is broken; so it is said, and nothing is stopped.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import zip_longest

from gpulayer.core.cluster.commands import CommitPlan, LogEntry, Placement
from gpulayer.core.consensus.log import Entry
from gpulayer.core.leader.core import as_command
from gpulayer.core.placement.plan import RULES, Planner, Verdict
from gpulayer.core.replicated_state import PlanMade
from gpulayer.model.cluster import ClusterState
from gpulayer.model.ids import AttemptId


def can_be_checked(made: PlanMade) -> bool:
    return bool(made.command.inputs) and made.command.rules == RULES


def difference(planner: Planner, made: PlanMade, *, placements_max: int) -> str:
    """What is not as it is found here, in a sentence; empty: nothing. `placements_max`: so many are looked at."""
    state, theirs = made.before, made.command
    planner.index.follow(state)
    digest = planner.index.digest()
    if digest != theirs.inputs:
        return f"what is free and waits at entry {state.index} is {digest} here, and was {theirs.inputs} for the leader"
    placeable = {node: closed.why for closed in theirs.closed for node in closed.nodes}
    plan = planner.plan(state, placeable, why_of=(), placements_max=placements_max)
    looked_at = theirs.placements if plan.is_complete else theirs.placements[: len(plan.placements)]
    for ours, placed in zip_longest(as_command(plan).placements, looked_at):
        if ours != placed:
            return (
                f"at entry {state.index} the leader chose {_words(placed, state)}, and {_words(ours, state)} is right"
            )
    return ""


def when_placed(
    attempt: AttemptId,
    bases: Sequence[ClusterState],
    entries: Sequence[Entry],
    *,
    read: Callable[[bytes], LogEntry],
    replay: Callable[[ClusterState, Sequence[Entry]], ClusterState],
) -> tuple[Verdict, ...] | None:
    """What each node said to it then. None: the log has forgotten its plan, or what that was made from. `bases`: states
    to begin from, the newest last; `entries`: of the log, in their order."""
    found = _plan_with(attempt, entries, read)
    if found is None:
        return None
    command, number = found
    first = entries[0].index
    base = next((base for base in reversed(bases) if first - 1 <= base.index <= command.based_on), None)
    if base is None:
        return None
    state = replay(base, entries[base.index + 1 - first : command.based_on + 1 - first])
    placeable = {node: closed.why for closed in command.closed for node in closed.nodes}
    return Planner().said_to(attempt.replica.job, state, placeable, placed_before=number)


def _plan_with(
    attempt: AttemptId, entries: Sequence[Entry], read: Callable[[bytes], LogEntry]
) -> tuple[CommitPlan, int] | None:
    """The newest that placed it, and the number of its placement there."""
    name, replica = attempt.replica.job.encode(), attempt.replica
    for entry in reversed(entries):
        if entry.kind != "command" or name not in entry.payload:
            continue
        command = read(entry.payload).command
        if isinstance(command, CommitPlan):
            for number, placed in enumerate(command.placements):
                if (placed.job, placed.replica, placed.attempt) == (replica.job, replica.index, attempt.attempt):
                    return command, number
    return None


def _words(placement: Placement | None, state: ClusterState) -> str:
    if placement is None:
        return "nothing"
    held = "".join(f" {share.uuid}:{share.milli}" for share in placement.devices)
    node = state.nodes.get(placement.node)
    return f"{node.name if node is not None else placement.node}{held} for {placement.job}.{placement.replica}"
