"""Declare the reasons that are the direct result of a user's command."""

from gpulayer.model.jobs.run.start_hold import StartHold
from gpulayer.model.reasons.kind import NO_ACTION, ReasonKind
from gpulayer.model.reasons.reason import Reason

TITLE = "A user's commands"


CANCELLED = ReasonKind(
    code="cancelled",
    headline="Cancelled",
    meaning="The job was cancelled.",
    states=("stopping", "ended", "job"),
    hint="if the job is still needed, run `RERUN`",
    slurm_reason="None",
)

# The one code has two uses. A batch job is held in the queue, where it has no node. A service's replica is held on its
# node, where it keeps its GPUs. So the state tells them apart: only the first is `waiting`.
HELD = ReasonKind(
    code="held",
    headline="On hold",
    meaning=(
        "A batch job is kept out of the queue, or a service's replica is [held for "
        "debugging](reference/debugging.md#hold-a-replica)."
    ),
    states=("waiting", "unready", "stopping"),
    hint="debug it with `gpulayer job shell JOB`; `gpulayer job release JOB` starts it again",
    next_steps={"waiting": "joins the queue when it is released", "unready": "starts again when it is released"},
    slurm_reason="JobHeldUser",
)


def held_for_debugging(replica: str) -> Reason:
    """Return the reason of a held replica, whose name is such as `web.2`."""
    hint = f"debug it with `gpulayer job shell {replica}`; `gpulayer job release {replica}` starts it again"
    return HELD.reason("held for debugging", hint=hint)


def held_for_owner(owner: str) -> Reason:
    """Return the reason of a batch job that stays out of the queue until its owner has access again."""
    hint = f"an admin sees why with `gpulayer cluster people {owner}`"
    return HELD.reason(f"held while {owner} has no access", hint=hint)


_AS_SUBMITTED = "`gpulayer job release --as-submitted JOB` runs the submitted code in a snapshot"
_START_HOLD_HINTS = {
    "code": "to lift the hold, undo the edit; or `gpulayer job release JOB` runs today's code",
    "weights": "cancel it, and submit it with --snapshot; or `gpulayer job release JOB` lets the tasks go on",
    "predecessor": f"{_AS_SUBMITTED} with those outputs",
}


def held_at_start(hold: StartHold, *, can_move: bool) -> Reason:
    """`can_move` means that the job can still move to a snapshot."""
    hint = _START_HOLD_HINTS[hold.cause]
    return HELD.reason(hold.text, hint=f"{hint}; or {_AS_SUBMITTED}" if can_move and hold.cause == "code" else hint)


HELD_BY_USER = HELD.reason("held by a user", hint="`gpulayer job release JOB` returns it to the queue")
STOPPED_FOR_HOLD = HELD.reason("stopped for a hold")


RESTART_REQUESTED = ReasonKind(
    code="restart_requested",
    headline="Restarting on request",
    meaning="A restart was requested.",
    states=("backing_off", "stopping"),
    hint=NO_ACTION,
)

RESTART_BY_USER = RESTART_REQUESTED.reason("restart requested")
RELEASED = RESTART_REQUESTED.reason("released from a hold")
