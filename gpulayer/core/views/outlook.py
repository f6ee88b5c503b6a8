"""Explain why a waiting job's start is known, unknown or never, and what its owner can do. Pure."""

from __future__ import annotations

from typing import NamedTuple, assert_never

from msgspec.structs import replace

from gpulayer.core.views.job_status import JobView, ReplicaView
from gpulayer.model.ids import JobId
from gpulayer.model.outlook import Outlook
from gpulayer.model.replica import Reason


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
                "request less, add a node, or have those services stopped or given --min-replicas 0",
            )
        case "never":
            return Advice("the cluster has no place for it as it is")  # the job's reason has the details and a hint
        case _:
            assert_never(outlook.start)


def _why_unknown(outlook: Outlook) -> Advice:
    open_ended = {each.how for each in outlook.in_the_way if each.gone_by_utc is None}
    if "ends" in open_ended:
        return Advice(
            "jobs without a time limit are in the way",
            "ask their owners when they end; jobs with --timeout give those behind them a start time",
        )
    if open_ended:
        return Advice("it is not known when the jobs in the way give up their room")
    if outlook.behind:
        return Advice(
            "the room that it needs is reserved for other jobs",
            "a job with --preemptible or a short --timeout may use reserved room meanwhile",
        )
    if outlook.position > 1:
        return Advice("it depends on the jobs ahead of it in the queue")
    return Advice("no time limit tells when its room is free")


def with_outlook(view: JobView, outlook: Outlook | None) -> JobView:
    """Remove the advice to wait from the view of a job that waiting does not help. The outlook has the hint."""
    if outlook is None or outlook.start != "never" or not outlook.in_the_way or view.rollout is not None:
        return view
    return replace(view, reason=_without_hint(view.reason), replicas=tuple(map(_as_blocked, view.replicas)))


def _as_blocked(replica: ReplicaView) -> ReplicaView:
    if replica.reason is None or replica.reason.code != "no_capacity":
        return replica
    return replace(replica, reason=_without_hint(replica.reason), next="starts when the jobs in its way are stopped")


def _without_hint(reason: Reason | None) -> Reason | None:
    return replace(reason, hint="") if reason is not None and reason.code == "no_capacity" else reason
