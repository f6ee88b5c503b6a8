"""Decide from each job status whether a wait is over, and describe the state when it times out. Pure."""

import math
from collections.abc import Sequence

from gpulayer.model.errors import InvalidRequest, JobEnded, NotFound, WaitTimeout
from gpulayer.model.units import format_duration
lazy from gpulayer.wire.api.jobs import JobStatusJson, ReplicaJson, SuccessorInstance

ENDED_STATES = frozenset(("succeeded", "failed", "cancelled", "lost"))
_ENDED_AS = {"succeeded": "has ended", "failed": "failed", "cancelled": "was cancelled", "lost": "was lost"}


class JobWaits(UserWarning):
    """A job was accepted, but cannot start until a user intervenes, or waits beside an idle reserved GPU."""


class UntilReady:
    """Waits until every replica is ready."""

    def __init__(self, job_name: str, seconds: float) -> None:
        self._job_name = job_name
        self._seconds = seconds
        self._status: JobStatusJson | None = None
        self._awaits_weights = False

    def endpoints(self, status: JobStatusJson) -> list[str] | None:
        """Return the endpoints once every replica is ready, and None before. Raises JobEnded."""
        self._status = status
        if status["state"] in ENDED_STATES:
            error = ended(status)
            if status["state"] == "succeeded" and status["kind"] == "batch":
                error.hint = (
                    f"a batch has no endpoints; use job.wait() or gpulayer job wait {self._job_name} to wait for "
                    "its end"
                )
            raise error
        if status.get("pending_weights"):
            self._awaits_weights = True
            return None
        if self._awaits_weights and (dropped := status["dropped_update"]):
            message = f"the update of {self._job_name} was dropped, because {dropped['text']}"
            raise JobEnded(message, hint=dropped["hint"], state=status["state"])
        if not is_all_ready(status) or (self._awaits_weights and status["rollout"]):
            return None
        return [replica["endpoint"] for replica in status["replicas"] if replica["endpoint"]]

    def timeout(self) -> WaitTimeout:
        return WaitTimeout(
            f"job {self._job_name} is not ready after {format_duration(self._seconds)}: {waiting_for(self._status)}",
            hint=f"the job is not affected; see gpulayer job explain {self._job_name}",
        )


class UntilEnded:
    """Waits until a job has ended."""

    def __init__(self, job_name: str, seconds: float) -> None:
        self._job_name = job_name
        self._seconds = seconds
        self._state = "unknown"

    def is_over(self, status: JobStatusJson) -> bool:
        self._state = status["state"]
        return self._state in ENDED_STATES

    def timeout(self) -> WaitTimeout:
        return WaitTimeout(
            f"job {self._job_name} is still {self._state} after {format_duration(self._seconds)}",
            hint=f"the job is not affected; see gpulayer job status {self._job_name}",
        )


def forgotten(job_name: str) -> NotFound:
    """Return the error for a watch that ended without a final status, because the job was evicted."""
    return NotFound(f"job {job_name} has ended and is no longer retained", hint="see gpulayer events")


def none_has_ended(seconds: float | None) -> WaitTimeout:
    message = f"none of the jobs has ended after {format_duration(seconds or 0)}"
    return WaitTimeout(message, hint="the jobs are not affected; see gpulayer job list --mine")


def seconds_at_most(timeout: float | None) -> float:
    """Validate a timeout. None means no limit."""
    return math.inf if timeout is None else _seconds("timeout", timeout)


def seconds_to_wait(wait: float | bool | None) -> float | None:
    """Validate a `wait` argument. None and False mean no wait, and True means no limit."""
    if wait is None or wait is False:
        return None
    return math.inf if wait is True else _seconds("wait", wait)


def _seconds(what: str, value: float) -> float:
    if isinstance(value, bool) or not isinstance(value, int | float) or math.isnan(value):
        raise InvalidRequest(
            f"{what}: {value!r:.80} is not a number of seconds", hint=f"use a number such as {what}=120"
        )
    if value < 0:
        raise InvalidRequest(f"{what}: {value} is negative", hint=f"use a number such as {what}=120, or 0 for no wait")
    return float(value)


def is_all_ready(status: JobStatusJson) -> bool:
    """Return whether every replica is ready, ignoring those that scaling has removed."""
    return all(replica["state"] == "ready" or replica.get("surplus") for replica in status["replicas"])


def is_paused(status: JobStatusJson) -> bool:
    """Return whether an update waits for the promotion of its canary."""
    rollout = status.get("rollout")
    return rollout is not None and rollout["is_paused"]


def ended(status: JobStatusJson) -> JobEnded:
    """Return the error for a job that ended during a wait for something else."""
    reason = status["reason"]
    message = f"job {status['name']} {_ENDED_AS.get(status['state'], status['state'])}"
    if not reason:
        return JobEnded(message, state=status["state"])
    code = reason["code"]
    text = reason["text"]
    hint = reason["hint"]
    return JobEnded(
        f"{message}: {text or code}",
        hint=hint,
        state=status["state"],
        reason={"code": code, "text": text, "hint": hint},
    )


def waiting_for(status: JobStatusJson | None) -> str:
    """Describe the first few replicas that are not ready."""
    if status is None:
        return "the daemon sent no status"
    if pending := status.get("pending_weights"):
        return pending["text"]
    return describe_replicas([each for each in status["replicas"] if each["state"] != "ready" or each["successor"]])


def describe_replicas(replicas: Sequence[ReplicaJson]) -> str:
    """Describe the state and reason of the first few replicas, and count the others."""
    clauses = [f"replica {replica['index']} is {_replica_text(replica)}" for replica in replicas[:3]]
    return "; ".join(clauses) + (f"; and {len(replicas) - 3} more" if len(replicas) > 3 else "")


def _replica_text(replica: ReplicaJson) -> str:
    if replica["state"] == "ready" and (newer := replica["successor"]):
        return f"being replaced by revision {newer['revision']}, which is {_state_text(newer)}"
    return _state_text(replica)


def _state_text(instance: ReplicaJson | SuccessorInstance) -> str:
    state = instance["state"].replace("_", " ")
    reason = instance["reason"]
    return f"{state}: {reason['text'] or reason['code']}" if reason else state
