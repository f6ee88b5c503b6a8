"""Define what the declaration of a reason contains."""

import math
from collections.abc import Callable, Mapping
from typing import Literal, TypeAlias, TypeGuard

from msgspec import Struct

from gpulayer.model.jobs.replicas.replica_state import ReplicaState
from gpulayer.model.reasons.reason import Reason

Place: TypeAlias = Literal[ReplicaState, "warning", "job"]
"""Where a user sees a reason: with a replica in this state, as a replica's warning, or only for the job as a whole."""

NO_ACTION = ""
"""The hint of a step that passes by itself, and about which a user can do nothing useful."""

BACK_TO_QUEUE = "returns to the queue"
"""The next step of a replica that its node has refused."""


class Situation(Struct, frozen=True, kw_only=True):
    """The facts about a replica that its next step may name."""

    node: str
    stop_signal: str
    retry_at_utc: float
    """The end of its backoff, or of the wait for its unreachable node. 0 if it has neither."""
    now_utc: float


NextStep: TypeAlias = str | Callable[[Situation], str]


class ReasonKind(Struct, frozen=True, kw_only=True):
    """Everything that the reasons with one code have in common."""

    code: str
    """Programs read it and the log stores it, so a released code never changes."""
    headline: str
    """A few plain words for someone who does not know gpulayer's terms."""
    headline_with_gpus: str = ""
    """Replaces the headline for a job that asks for GPUs."""
    meaning: str
    """The row in the manual. Its links are relative to docs/."""
    states: tuple[Place, ...]
    hint: str
    """What a user can do, unless the reason has a hint of its own. core/views/hints.py explains the placeholders."""
    needs_admin: bool = False
    """The remedy needs a shell on the node, which the role `user` lacks."""
    next_steps: Mapping[ReplicaState, NextStep] = {}
    """What happens next without a user's action, in the states whose usual next step would be wrong."""
    slurm_reason: str = ""
    """The column REASON of squeue. Without one, squeue prints the code."""
    slurm_state: str = ""
    """Replaces the state FAILED in sacct."""

    def reason(self, text: str = "", hint: str = "") -> Reason:
        return Reason(code=self.code, text=text, hint=hint)

    def matches(self, reason: Reason | None) -> TypeGuard[Reason]:
        return reason is not None and reason.code == self.code

    def next_step(self, state: ReplicaState, replica: Situation) -> str:
        """Return what happens next because of this reason, or an empty string if the state's usual step applies."""
        step = self.next_steps.get(state, "")
        return step if isinstance(step, str) else step(replica)


def codes_of(*kinds: ReasonKind) -> tuple[str, ...]:
    return tuple(kind.code for kind in kinds)


def return_to_queue(replica: Situation) -> str:
    seconds = math.ceil(replica.retry_at_utc - replica.now_utc)
    return f"returns to the queue in {max(1, seconds)} s"


def end_of_backoff(replica: Situation) -> str:
    """The next step after a failure that is retried only in some cases."""
    return return_to_queue(replica) if replica.retry_at_utc else ""
