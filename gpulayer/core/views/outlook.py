"""Explain why a waiting job's start is known, unknown or never, and what its owner can do. Pure."""

from __future__ import annotations

from typing import NamedTuple, assert_never

from gpulayer.model.outlook import Outlook


class Advice(NamedTuple):
    text: str
    hint: str = ""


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
                "request less, or ask their owners to stop them or scale them down",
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
