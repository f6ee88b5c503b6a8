"""Explain why a waiting job's start is known, unknown or never, and what its owner can do. Pure."""

from typing import NamedTuple, assert_never

from msgspec.structs import replace

from gpulayer.core.placement.room.reservations import SHORT_SECONDS
from gpulayer.core.views.status_types import JobView, ReplicaView
from gpulayer.model.ids import JobId
from gpulayer.model.reasons.queue import NO_CAPACITY, QUOTA
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.scheduling.outlook import Outlook
from gpulayer.model.units import format_duration


class Advice(NamedTuple):
    text: str
    hint: str = ""


def without_own(outlook: Outlook | None, job: JobId) -> Outlook | None:
    """Leave out the job's own replicas that stay. Its reason already says that each replica needs its own node."""
    if outlook is None:
        return None
    return replace(
        outlook, in_the_way=tuple(each for each in outlook.in_the_way if (each.job, each.how) != (job, "stays"))
    )


def advice_for(outlook: Outlook) -> Advice:
    match outlook.start:
        case "now":
            return Advice("there is room for it")
        case "known":
            return Advice("it starts earlier if other jobs end early")
        case "unknown":
            return _why_unknown(outlook)
        case "never" if outlook.in_the_way:
            return Advice(
                "jobs that do not end hold the room that it needs",
                "request less, add a node, or have those services stopped",
            )
        case "never":
            return Advice("it exceeds what the nodes or its owner's limits allow")  # the job's reason has a hint
        case _:
            assert_never(outlook.start)


def _why_unknown(outlook: Outlook) -> Advice:
    open_ended = {each.how for each in outlook.in_the_way if each.gone_by_utc is None}
    borrowing = "a job may use reserved room meanwhile with --preemptible, or if its --timeout plus --stop-grace"
    if "ends" in open_ended:
        hint = "jobs with --timeout give those behind them a start time"
        if outlook.behind:
            hint = f"{borrowing} is at most {format_duration(SHORT_SECONDS)}"
        return Advice("jobs without a time limit are in the way", hint)
    if open_ended:
        return Advice("it is not known when the jobs in the way give up their room")
    if outlook.behind:
        return Advice("the room that it needs is reserved for other jobs", f"{borrowing} ends in time")
    if outlook.is_reserved and outlook.nodes:
        return Advice("its place is reserved, and it starts when the node is ready for it")
    if outlook.is_reserved:
        return Advice("it waits for room in its owner's limits, and for a node only after that")
    return Advice("it has no reservation yet, so other jobs may still go first")


def with_outlook(view: JobView, outlook: Outlook | None) -> JobView:
    """Remove the advice to wait from the view of a job that waiting does not help. The outlook has the hint."""
    if outlook is None or outlook.start != "never" or view.rollout is not None:
        return view
    if not outlook.in_the_way:
        return replace(view, replicas=tuple(map(_as_above_limit, view.replicas)))
    return replace(view, reason=_without_hint(view.reason), replicas=tuple(map(_as_blocked, view.replicas)))


def as_never_starting(view: JobView) -> JobView:
    """Make a reason that sounds temporary say that waiting does not help. A list shows only the reason."""
    if view.reason is None or view.reason.code not in (NO_CAPACITY.code, QUOTA.code):
        return view
    reason = replace(view.reason, text=f"never starts as things are: {view.reason.text}")
    return replace(view, reason=reason)


def _as_above_limit(replica: ReplicaView) -> ReplicaView:
    is_above_limit = QUOTA.matches(replica.reason)
    return replace(replica, next="starts only if its owner's limit is raised") if is_above_limit else replica


def _as_blocked(replica: ReplicaView) -> ReplicaView:
    if not NO_CAPACITY.matches(replica.reason):
        return replica
    return replace(replica, reason=_without_hint(replica.reason), next="starts when the jobs in its way are stopped")


def _without_hint(reason: Reason | None) -> Reason | None:
    return replace(reason, hint="") if NO_CAPACITY.matches(reason) else reason
