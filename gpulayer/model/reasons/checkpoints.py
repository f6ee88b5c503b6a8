"""Declare the reasons that concern the saving and the restoring of a checkpoint."""

from gpulayer.model.reasons.kind import NO_ACTION, ReasonKind
from gpulayer.model.reasons.reason import Reason

TITLE = "Checkpoints"

_WHEN_FETCHED = "starts when a node can get its checkpoint"

SAVING = ReasonKind(
    code="saving",
    headline="Saving its checkpoint",
    meaning="The replica is stopping, and [writes its checkpoint](reference/checkpoints.md#time-to-save).",
    states=("stopping",),
    hint=NO_ACTION,
)


def saving_before(stop: Reason) -> Reason:
    return SAVING.reason(f"saving its checkpoint ({stop.text or stop.code})")


RESTORING = ReasonKind(
    code="restoring",
    headline="Restoring its checkpoint",
    meaning="The replica is fetching its [checkpoint](reference/checkpoints.md).",
    states=("starting",),
    hint=NO_ACTION,
    next_steps={"starting": "starts when its checkpoint has arrived"},
)

CHECKPOINT_UNAVAILABLE = ReasonKind(
    code="checkpoint_unavailable",
    headline="Waiting for its checkpoint",
    meaning=(
        "The node that has the job's [checkpoint](reference/checkpoints.md) is down, or no disk has "
        "enough space for the "
        "checkpoint."
    ),
    states=("waiting", "assigned", "stopping", "ended"),
    hint=(
        "bring that node back, or free disk space; to start without the checkpoint, `gpulayer job cancel JOB` and "
        "then `RERUN`"
    ),
    next_steps={"waiting": _WHEN_FETCHED, "assigned": _WHEN_FETCHED},
)

CHECKPOINT_LOST = ReasonKind(
    code="checkpoint_lost",
    headline="Its checkpoint is lost",
    meaning="The job's checkpoint was deleted or is damaged, or the only node that had it was removed.",
    states=("assigned", "stopping", "ended"),
    hint="`RERUN` starts without a checkpoint; --checkpoint-every keeps a copy on another node",
)
