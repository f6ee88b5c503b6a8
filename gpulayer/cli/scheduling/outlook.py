"""Describe when a waiting job starts, and who is in its way."""

import math
import time
from collections.abc import Iterable, Sequence

from gpulayer.cli.render import ago, utc
from gpulayer.model.reasons.files import FETCHING
from gpulayer.model.units import format_duration
lazy from gpulayer.model.serving.notebooks import notebook_name
lazy from gpulayer.wire.api.jobs import JobStatusJson
lazy from gpulayer.wire.api.outlook import InTheWayJson, OtherJob, OutlookJson

_NAMED_MAX = 5
# A change of the expected start by less than this is not news.
_SHIFT_SECONDS_MIN = 60.0
_VERBS = {
    "stopping": "is stopping",
    "ends": "ends",
    "yields": "yields",
    "preempted": "would be preempted",
    "moves": "moves",
    "stays": "does not end",
}


def outlook_lines(outlook: OutlookJson) -> list[str]:
    lines = [f"queue: position {outlook['position']} of {outlook['waiting']}"]
    if outlook["reserved"]:
        what = _listed(outlook["nodes"]) or "room in its owner's limits"
        since = outlook["reserved_since_utc"]
        lines.append(f"reserved: {what}" + ("" if since is None else f", for the last {ago(since)}"))
    lines.append(f"expected start: {_start_text(outlook)}")
    lines += [f"in the way: {_in_the_way_text(each)}" for each in outlook["in_the_way"]]
    if outlook["behind"]:
        lines.append(f"behind: {job_names(outlook['behind'])}")
    if outlook["hint"]:
        lines.append(f"hint: {outlook['hint']}")
    return lines


def start_by_text(at_utc: float) -> str:
    left = math.ceil(at_utc - time.time())
    return f"by {utc(at_utc)} (in {format_duration(left)})" if left > 0 else "at any moment"


def _start_text(outlook: OutlookJson) -> str:
    if (at_utc := outlook["start_by_utc"]) is not None and outlook["start"] == "known":
        return start_by_text(at_utc)
    return f"{outlook['start']}: {outlook['text']}"


def _in_the_way_text(each: InTheWayJson) -> str:
    """`train.0 of alice on gpu1 ends; gone within 1h59m`."""
    who = f"{each['name']}.{each['replica']}{_of_owner(each)} on {each['node']}"
    verb = _VERBS.get(each["how"], each["how"])
    gone_by_utc = each["gone_by_utc"]
    if gone_by_utc is None:
        return f"{who} has no time limit" if each["how"] == "ends" else f"{who} {verb}"
    left = format_duration(max(1, math.ceil(gone_by_utc - time.time())))
    return f"{who} ends within {left}" if each["how"] == "ends" else f"{who} {verb}, and is gone within {left}"


def job_names(jobs: Iterable[OtherJob]) -> str:
    return _listed([f"{each['name']}{_of_owner(each)}" for each in jobs])


def _of_owner(job: OtherJob) -> str:
    return f" of {job['owner']}" if job["owner"] else ""


def _listed(names: Sequence[str]) -> str:
    more = len(names) - _NAMED_MAX
    return ", ".join(names[:_NAMED_MAX]) + (f" and {more} more" if more > 0 else "")


def _own_jobs_in_the_way(status: JobStatusJson, outlook: OutlookJson) -> list[str]:
    """Return the names of the owner's other jobs that keep their room, such as one that Ctrl-C has left running."""
    owner = status.get("owner")
    if owner is None:
        return []
    keeping = [other for other in outlook["in_the_way"] if other["how"] in ("ends", "stays")]
    names = {other["name"] for other in keeping if other["owner"] == owner}
    return sorted(names - {status["name"]})


def _hint_about_own_jobs(names: list[str], owner: str) -> str:
    """A cancel would end a notebook, and its owner's next one would start empty."""
    others = [name for name in names if name != notebook_name(owner)]
    ways = [f"if you no longer need that: gpulayer job cancel {' '.join(others)}"] if others else []
    if others != names:
        ways.append("to free your notebook's GPUs and keep its files: gpulayer notebook --stop")
    return "; ".join(["it waits for your own work", *ways])


class OutlookNews:
    """Tells someone who follows a job its outlook: once, and again when the expected start changes."""

    def __init__(self, prefix: str = "") -> None:
        self._prefix = prefix
        self._told: OutlookJson | None = None

    def lines(self, status: JobStatusJson) -> list[str]:
        """Return the lines to print for this status, if any."""
        outlook = status["outlook"]
        # An update that waits for the room of its own old replica is routine, and a running array makes progress.
        is_routine = status["rollout"] is not None or (bool(status["tasks"]) and status["state"] != "waiting")
        if outlook is None or is_routine or status["state"] == "idle" or not self._is_news(outlook):
            return []
        is_fetching = any(
            replica["reason"] and replica["reason"]["code"] == FETCHING.code for replica in status["replicas"]
        )
        if is_fetching and not outlook["in_the_way"]:
            return []  # it waits for its download, and for no other job
        self._told = outlook
        if own := _own_jobs_in_the_way(status, outlook):
            outlook = {**outlook, "hint": _hint_about_own_jobs(own, status["owner"] or "")}
        lines = outlook_lines(outlook)
        if outlook["start"] == "never":
            lines.insert(0, f"warning: {status['name']} cannot start beside the running jobs, but stays in the queue")
        return [line if line.startswith("hint: ") else self._prefix + line for line in lines]

    def _is_news(self, outlook: OutlookJson) -> bool:
        # If it can never start although nothing is in its way, the job's reason says more.
        if outlook["start"] == "now" or (outlook["start"] == "never" and not outlook["in_the_way"]):
            return False
        if self._told is None or self._told["start"] != outlook["start"]:
            return True
        shift = (outlook["start_by_utc"] or 0.0) - (self._told["start_by_utc"] or 0.0)
        return abs(shift) >= _SHIFT_SECONDS_MIN
