"""Declare the reasons that come from a service's updates, moves and scaling."""

from gpulayer.model.reasons.kind import NO_ACTION, ReasonKind, Situation, codes_of
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.units import counted, format_duration

TITLE = "Updates and scaling"


def _end_of_drain(replica: Situation) -> str:
    return f"gets SIG{replica.stop_signal} when its connections have closed, or at the drain timeout"


UPDATING = ReasonKind(
    code="updating",
    headline="Updating",
    meaning="A rolling update is in progress.",
    states=("job",),
    hint=(
        "the update continues automatically, and rolls back if the new revision fails or reaches its start timeout; "
        "`gpulayer job rollback JOB` rolls back now"
    ),
)

CANARY = ReasonKind(
    code="canary",
    headline="Paused with a canary",
    meaning="An update with [`--canary`](reference/updates.md#canaries) waits for a decision.",
    states=("job",),
    hint="`gpulayer job promote JOB` continues the update, and `gpulayer job rollback JOB` undoes it",
)

ON_PROBATION = ReasonKind(
    code="on_probation",
    headline="Watched after its update",
    meaning="The revision is new, and still [on probation](reference/updates.md#probation).",
    states=("job",),
    hint=NO_ACTION,
)

UNSTABLE = ReasonKind(
    code="unstable",
    headline="Crashing since its update",
    meaning="The new revision crashes, but an automatic rollback [could do harm](reference/updates.md#probation).",
    states=("job",),
    hint="see `gpulayer job logs --previous JOB`, and then update again or run `gpulayer job rollback JOB`",
)

REPLACED = ReasonKind(
    code="replaced",
    headline="Replaced by a new instance",
    meaning="A new instance is ready and takes over.",
    states=("stopping", "ended"),
    hint=NO_ACTION,
)

MOVED = ReasonKind(
    code="moved",
    headline="Moving to another node",
    meaning="The replica stops on this node, and starts on another node.",
    states=("stopping", "warning"),
    hint=NO_ACTION,
)

DRAINING = ReasonKind(
    code="draining",
    headline="Finishing its requests",
    meaning="The replica is [finishing its requests](reference/services.md#draining).",
    states=("stopping",),
    hint="wait for its requests to end; `gpulayer job update JOB --drain-timeout 0` stops it now",
    next_steps={"stopping": _end_of_drain},
)

SCALED_DOWN = ReasonKind(
    code="scaled_down",
    headline="Scaled down",
    meaning="The service was scaled down.",
    states=("stopping",),
    hint="`gpulayer job scale JOB N` scales up again",
)


def scaled_down(service: str, replicas: int) -> Reason:
    return SCALED_DOWN.reason(f"{service} was scaled down to {counted(replicas, 'replica')}")


IDLE = ReasonKind(
    code="idle",
    headline="Asleep until the next request",
    meaning="The autoscaler stopped the last replica.",
    states=("job",),
    hint=NO_ACTION,
)

YIELDED = ReasonKind(
    code="yielded",
    headline="Giving its GPUs to another job",
    meaning="The replica [gave its GPUs](reference/pool.md) to another job.",
    states=("stopping",),
    hint="a request starts it again; with --min-replicas 1, one replica always keeps its GPUs",
)

IDLE_TIMEOUT = ReasonKind(
    code="idle_timeout",
    headline="Stopped because its GPUs were idle",
    meaning="The replica's GPUs were [unused for too long](reference/pool.md#idle-timeout).",
    states=("stopping", "ended"),
    hint="if it needs longer pauses, raise --idle-timeout, or turn that off with 0",
)


def cancelled_as_idle(limit_seconds: float) -> Reason:
    return IDLE_TIMEOUT.reason(f"cancelled because its GPUs were unused for {format_duration(limit_seconds)}")


def stopped_as_idle(limit_seconds: float) -> Reason:
    return IDLE_TIMEOUT.reason(f"its GPUs were unused for {format_duration(limit_seconds)}")


PARKED = ReasonKind(
    code="parked",
    headline="Stopped until it is resumed",
    meaning=(
        "A user, an [idle timeout](reference/pool.md#idle-timeout) or the [departure of a notebook's "
        "owner](operate/leaving.md) scaled the service to zero."
    ),
    states=("stopping", "job"),
    hint="resume it with `gpulayer job scale JOB 1`",
)

OPEN_PORT = ReasonKind(
    code="open_port",
    headline="Open without a key",
    meaning="Other machines can reach the service [without a key](reference/closed-ports.md).",
    states=("job",),
    hint="see `gpulayer audit`",
)

# The reasons for a planned withdrawal, in which a replica may finish its requests (core/replica/drain.py).
DRAIN_REASONS = codes_of(REPLACED, SCALED_DOWN, MOVED, YIELDED)
