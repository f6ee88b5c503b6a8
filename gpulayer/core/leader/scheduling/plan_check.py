"""Recompute committed plans, to verify the leader's and to explain past placements.

A mismatch is harmless in itself, because apply() validates every placement. It shows that two nodes have diverged or
that one is faulty, so it is reported, but nothing is stopped.
"""

from collections.abc import Callable, Sequence
from itertools import zip_longest

from gpulayer.core.cluster.commands import CommitPlan, LogEntry, Placement
from gpulayer.core.consensus.log import Entry
from gpulayer.core.leader.scheduling.plan_commands import as_command
from gpulayer.core.placement.cluster.view import View
from gpulayer.core.placement.explaining.explainer import Explainer, Verdict
from gpulayer.core.placement.plan import RULES, Planner
from gpulayer.core.replicated_state import PlanMade
from gpulayer.model.ids import AttemptId
from gpulayer.model.state.cluster import ClusterState


def can_be_checked(made: PlanMade) -> bool:
    return bool(made.command.inputs) and made.command.rules == RULES


def difference(planner: Planner, made: PlanMade, *, placements_max: int) -> str:
    """Describe how a plan's first `placements_max` placements differ from the local result, if they do."""
    state = made.before
    theirs = made.command
    planner.index.follow(state)
    digest = planner.index.digest()
    if digest != theirs.inputs:
        return (
            f"the planner's input digest at entry {state.index} is {digest} here, but was {theirs.inputs} on the leader"
        )
    closed_nodes = {node: closed.why for closed in theirs.closed for node in closed.nodes}
    plan = planner.plan(state, closed_nodes, view=_view(theirs, state), why_of=(), placements_max=placements_max)
    looked_at = theirs.placements if plan.is_complete else theirs.placements[: len(plan.placements)]
    for ours, placed in zip_longest(as_command(plan).placements, looked_at):
        if ours != placed:
            return (
                f"at entry {state.index} the leader chose {_describe(placed, state)}, but this node chose "
                f"{_describe(ours, state)}"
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
    """Return each node's verdict when the attempt was placed, or None if the log no longer has the plan or its base.

    `bases` are states to replay from, oldest first. `entries` are in log order.
    """
    found = _plan_with(attempt, entries, read)
    if found is None:
        return None
    command, number = found
    first = entries[0].index
    base = next((base for base in reversed(bases) if first - 1 <= base.index <= command.based_on), None)
    if base is None:
        return None
    state = replay(base, entries[base.index + 1 - first : command.based_on + 1 - first])
    closed_nodes = {node: closed.why for closed in command.closed for node in closed.nodes}
    return Explainer(Planner()).verdicts_for(
        attempt.replica.job, state, closed_nodes, placed_before=number, view=_view(command, state)
    )


def _view(command: CommitPlan, state: ClusterState) -> View:
    return View(state.time_utc) if command.view is None else View.replayed(command.view)


def _plan_with(
    attempt: AttemptId, entries: Sequence[Entry], read: Callable[[bytes], LogEntry]
) -> tuple[CommitPlan, int] | None:
    """Return the latest plan that placed the attempt, and the placement's position in it."""
    name = attempt.replica.job.encode()
    replica = attempt.replica
    for entry in reversed(entries):
        if entry.kind != "command" or name not in entry.payload:
            continue
        command = read(entry.payload).command
        if isinstance(command, CommitPlan):
            for number, placed in enumerate(command.placements):
                if (placed.job, placed.replica, placed.attempt) == (replica.job, replica.index, attempt.attempt):
                    return command, number
    return None


def _describe(placement: Placement | None, state: ClusterState) -> str:
    if placement is None:
        return "nothing"
    held = "".join(f" {share.uuid}:{share.milli}" for share in placement.devices)
    node = state.nodes.get(placement.node)
    return f"{node.name if node is not None else placement.node}{held} for {placement.job}.{placement.replica}"
