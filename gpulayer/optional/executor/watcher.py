"""The one thread of an executor: it submits arrays, polls them, fetches results and carries out cancellations.

Other threads only add arrays and cancel futures. The thread ends when no array is left, and starts again on demand.

The *executor* (executor.py) runs Python functions on the cluster, as a concurrent.futures.Executor. For example,
`map(f, range(100))` becomes an *array*: one batch job with 100 *tasks*, each with a future. With `chunksize`, a task
has a *chunk* of several calls. The *stage* is the directory that ships the pickled calls, and an `Outcome` has a task's
values or its exception.

A *worker* is not a process, but one of `max_workers` slots for a task. An array is submitted once a slot is free, and
its `parallelism` is raised as earlier arrays finish. Without `max_workers`, the executor sets no limit.
"""

import logging
import secrets
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from gpulayer.client.methods.calls import warn_if_blocked
from gpulayer.client.methods.waits import ENDED_STATES, ended
from gpulayer.client.requests import JobRequest
from gpulayer.client.sync import Client, Job
from gpulayer.model import ranges
from gpulayer.model.errors import GpulayerError, JobEnded, NotFound, Refused, Unreachable
from gpulayer.model.reasons.nodes import NODE_LOST
from gpulayer.optional.executor.payload import Outcome, Stage
from gpulayer.system import waiting
from gpulayer.wire.api.responses.job_actions import SubmittedJson

# Polling slows down while nothing changes.
_POLL_SECONDS_MIN = 0.02
_POLL_SECONDS_MAX = 0.5
# Outlasts a restart or an election, after which the tasks and their results are still there.
OUTAGE_SECONDS_MAX = 300.0
# With more live jobs than this, one list shows which of them need a request of their own.
_POLLED_SINGLY_MAX = 4


class TaskFuture(Future[Any]):
    """A future that can also be cancelled while its task runs. To allow that, its base class stays pending."""

    def __init__(self, *, is_chunk: bool) -> None:
        super().__init__()
        self.is_chunk = is_chunk
        """Its result is an Outcome, instead of the value of its only call."""
        self.has_started = False
        # `wait` and `as_completed` see a cancellation only after this call.
        self.add_done_callback(lambda done: done.cancelled() and done.set_running_or_notify_cancel())

    def running(self) -> bool:
        return self.has_started and not self.done()

    def finish(self, outcome: Outcome) -> None:
        with suppress(InvalidStateError):  # it was cancelled meanwhile
            if self.is_chunk:
                self.set_result(outcome)
            elif outcome.error is not None:
                self.set_exception(outcome.error)
            else:
                self.set_result(outcome.values[0])


@dataclass(slots=True, eq=False)
class Array:
    """The tasks of one job."""

    request: Callable[[int, int | None], JobRequest]
    """Builds the request, given the number of tasks and the parallelism."""
    function: bytes
    arguments: Sequence[bytes]
    futures: dict[int, TaskFuture]
    """By index. A task is removed when its outcome was delivered or it was stopped."""
    job: Job | None = None
    parallelism: int = 0
    unfinished: int = 0
    """The tasks that had not ended at the last poll."""
    counts: object = None
    """The numbers of tasks in each state, at the last poll that left nothing to do."""
    unreachable_since: dict[int | None, float] = field(default_factory=dict)
    """By task for its result, and under None for the job."""


class Watcher:
    def __init__(self, client: Client, stage: Stage, max_workers: int | None) -> None:
        self._client = client
        self._stage = stage
        self._max_workers = max_workers
        self._lock = threading.Lock()
        self._wake = threading.Event()
        self._idle = threading.Event()
        self._idle.set()
        self._queued = deque[Array]()
        self._live = list[Array]()
        self._thread: threading.Thread | None = None
        self._is_closed = self._has_submitted = False

    def add(self, arrays: Sequence[Array]) -> None:
        for array in arrays:
            for future in array.futures.values():
                future.add_done_callback(self._wake_if_cancelled)
        with self._lock:
            if self._is_closed:
                raise RuntimeError("cannot schedule new futures after shutdown")
            self._queued += arrays
            if self._thread is None:
                self._idle.clear()
                self._thread = threading.Thread(target=self._run, name="gpulayer-executor", daemon=True)
                self._thread.start()
        self._wake.set()

    def futures(self) -> list[TaskFuture]:
        with self._lock:
            return [future for array in (*self._live, *self._queued) for future in list(array.futures.values())]

    def close(self) -> None:
        """Accept no more arrays. Those that were added continue."""
        with self._lock:
            self._is_closed = True
            if self._thread is None:
                self._stage.close()

    def join(self, seconds: float | None = None) -> None:
        """Wait until every task has ended, including the cancelled ones."""
        if threading.current_thread() is not self._thread:  # a future's callback runs in that thread
            waiting.until(self._idle.wait, seconds)

    def _wake_if_cancelled(self, future: Future[Any]) -> None:
        if future.cancelled():
            self._wake.set()

    def _run(self) -> None:
        pause_seconds = _POLL_SECONDS_MIN
        while True:
            self._wake.clear()
            unchanged = self._unchanged()
            changes = [self._guarded(self._poll, array) for array in self._live.copy() if array not in unchanged]
            changes.append(self._start_more())
            with self._lock:
                if not self._queued and not self._live:
                    if self._is_closed:
                        self._stage.close()
                    self._thread = None
                    self._idle.set()
                    return
            pause_seconds = _POLL_SECONDS_MIN if any(changes) else min(pause_seconds * 1.5, _POLL_SECONDS_MAX)
            self._wake.wait(pause_seconds)

    def _guarded(self, step: Callable[[Array], bool], array: Array) -> bool:
        """Run a step, and return whether it changed anything. An error goes to the array's futures."""
        try:
            is_changed = step(array)
        except BaseException as error:  # noqa: BLE001
            if isinstance(error, Unreachable) and array.job and not _is_outage_too_long(array, None):
                return False
            self._forget(array)
            for future in array.futures.values():
                future.finish(Outcome((), error))
            try:
                if array.job is not None:
                    array.job.cancel()
            except GpulayerError as problem:
                logging.getLogger("gpulayer").warning("cannot cancel %s: %s", array.job, problem)
            return True
        array.unreachable_since.pop(None, None)
        return is_changed

    def _forget(self, array: Array) -> None:
        with self._lock:
            if array in self._live:
                self._live.remove(array)

    def _free_workers(self) -> int | None:
        if self._max_workers is None:
            return None
        return self._max_workers - sum(min(array.parallelism, array.unfinished) for array in self._live)

    def _start_more(self) -> bool:
        """Give free workers to the arrays in their order."""
        for array in self._live.copy():
            if array.parallelism < array.unfinished and self._free_workers():
                self._guarded(self._raise_parallelism, array)
        if not self._queued or (self._free_workers() == 0 and not _is_cancelled(self._queued[0])):
            return False
        with self._lock:
            self._live.append(array := self._queued.popleft())
        self._guarded(self._submit, array)
        self._wake.set()
        return True

    def _raise_parallelism(self, array: Array) -> bool:
        assert array.job is not None
        parallelism = min(array.unfinished, array.parallelism + (self._free_workers() or 0))
        with suppress(Refused):  # it has just ended
            array.job.update(parallelism=parallelism)
            array.parallelism = parallelism
        return True

    def _submit(self, array: Array) -> bool:
        # Cancelled calls never become tasks.
        kept = [index for index, future in array.futures.items() if not future.cancelled()]
        if not kept:
            self._forget(array)
            return True
        self._stage.put(array.function, [array.arguments[index] for index in kept])
        array.futures = dict(enumerate(array.futures[index] for index in kept))
        array.function = b""
        array.arguments = ()
        free = self._free_workers()
        parallelism = None if free is None else min(free, len(kept))
        response = self._send(array, array.request(len(kept), parallelism))
        array.job = Job(self._client, response["id"], response["name"])
        array.parallelism, array.unfinished = parallelism or len(kept), len(kept)
        warn_if_blocked(response)
        return True

    def _send(self, array: Array, request: JobRequest) -> SubmittedJson:
        """Submit a job, and outlast an outage. The first job fails at once, because the address may be wrong."""
        key = secrets.token_hex(16)
        while True:
            try:
                response = self._client.submit_document(request, key)
            except Unreachable:
                if not self._has_submitted or _is_cancelled(array) or _is_outage_too_long(array, None):
                    raise
                time.sleep(_POLL_SECONDS_MAX)
            else:
                self._has_submitted = True
                return response

    def _unchanged(self) -> set[Array]:
        if len(self._live) <= _POLLED_SINGLY_MAX:
            return set()
        try:
            counts = {job["id"]: job["tasks"] for job in self._client.jobs(mine=True)}
        except GpulayerError:
            return set()  # each array's own request reports it
        return {
            array
            for array in self._live
            if array.job and array.counts is not None and array.counts == counts.get(array.job.id)
            if not any(future.cancelled() for future in array.futures.values())
        }

    def _poll(self, array: Array) -> bool:
        job = array.job
        assert job is not None
        before = array.counts
        array.counts = None
        self._stop_cancelled(array, job)
        status = job.status()
        counts = status["tasks"]
        indices = status["task_indices"]
        has_ended = status["state"] in ENDED_STATES
        assert counts is not None
        assert indices is not None
        array.unfinished = 0 if has_ended else counts["running"] + counts["waiting"]
        running, succeeded, failed, cancelled = (
            ranges.parsed(indices[state]) for state in ("running", "succeeded", "failed", "cancelled")
        )
        is_complete = True
        for index, future in list(array.futures.items()):
            future.has_started = ranges.contains(running, index)
            outcome = None
            if (has_succeeded := ranges.contains(succeeded, index)) or ranges.contains(failed, index):
                future.has_started = True
                outcome = Outcome((None,)) if future.cancelled() else self._result(array, job, index, has_succeeded)
                is_complete &= outcome is not None
            elif ranges.contains(cancelled, index):
                outcome = Outcome((), JobEnded(f"task {job.name}.{index} was cancelled", state="cancelled"))
            elif has_ended:
                outcome = Outcome((), ended(status))
            if outcome is not None:
                future.finish(outcome)
                del array.futures[index]
        if has_ended and not array.futures:
            self._forget(array)
        array.counts = counts if is_complete else None
        return is_complete and counts != before

    def _stop_cancelled(self, array: Array, job: Job) -> None:
        cancelled = [index for index, future in array.futures.items() if future.cancelled()]
        if cancelled and len(cancelled) == len(array.futures):
            with suppress(Refused):  # it has just ended
                job.cancel()
            array.futures.clear()
            return
        # Last first, so that no cancelled task starts in the place of another.
        for index in reversed(cancelled):
            with suppress(Refused):
                job.stop(index)
            del array.futures[index]

    def _result(self, array: Array, job: Job, index: int, has_succeeded: bool) -> Outcome | None:
        """Return a task's outcome, or None if its node may still come back."""
        try:
            return self._stage.fetch(job, index)
        except GpulayerError as error:
            death = _no_result_error(job, index, has_succeeded)
            if isinstance(error, Unreachable) and death.state != "lost":
                return Outcome((), error) if _is_outage_too_long(array, index) else None
            return Outcome((), error if has_succeeded and not isinstance(error, NotFound) else death)


def _is_cancelled(array: Array) -> bool:
    return all(future.cancelled() for future in array.futures.values())


def _is_outage_too_long(array: Array, what: int | None) -> bool:
    """Record an outage, and return whether it has lasted too long."""
    now = time.monotonic()
    return now - array.unreachable_since.setdefault(what, now) > OUTAGE_SECONDS_MAX


def _no_result_error(job: Job, index: int, has_succeeded: bool) -> JobEnded:
    """Return the error for a task that left no result."""
    replica = next((each for each in job.status(task=index)["replicas"] if each["index"] == index), None)
    reason = replica["reason"] if replica else None
    why = (reason["text"] or reason["code"]) if reason else "its process exited"
    last_line = f"; last output: {replica['last_lines'][-1][:300]}" if replica and replica["last_lines"] else ""
    if has_succeeded:
        state = "succeeded"
    elif reason is not None and reason["code"] == NODE_LOST.code:
        state = "lost"
    else:
        state = "failed"
    return JobEnded(
        f"task {job.name}.{index} ended without a result: {why}{last_line}",
        hint=f"see gpulayer job logs {job.id}.{index}",
        state=state,
        reason=None if reason is None else {"code": reason["code"], "text": reason["text"], "hint": reason["hint"]},
    )
