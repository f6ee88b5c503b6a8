"""Follow a served model until it is ready, or until its start has failed.

`serve` and `chat` call `ModelStart.until_ready`, which shows the *steps* of the start, such as the download and the
loading. The cluster would restart a failing engine, but the wait ends at the first failed run. `StartFailed` then has
the cause from the engine's output.

The exception is a *build fault*, which means that this build of the engine does not work on the node. If the cluster
has a *fallback*, which is another build or backend, it commits that as a new revision, and the wait continues
(model/serving/fallback.py).
"""

import time
from collections.abc import Sequence
from contextlib import suppress

from gpulayer.cli.render import reason_code, reason_sentence
from gpulayer.cli.scheduling.outlook import OutlookNews
from gpulayer.cli.serving.progress import pending_instance, step_of, transfers_of
from gpulayer.cli.serving.steps import Step, Steps
from gpulayer.client.methods.logs import LogLine
from gpulayer.client.methods.waits import ENDED_STATES, ended, is_all_ready, is_paused, waiting_for
from gpulayer.client.sync import Client, Job
from gpulayer.core.replica.start_errors import build_fault, start_error
from gpulayer.core.serving.engines import BUILT_IN
from gpulayer.core.serving.llama_conda import conda_build_in
from gpulayer.model.errors import GpulayerError, JobEnded, WaitTimeout
from gpulayer.model.reasons.batches import RETRYING
from gpulayer.model.reasons.commands import CANCELLED, RESTART_REQUESTED
from gpulayer.model.reasons.containers import IMAGE_FAILURES
from gpulayer.model.reasons.engines import BUILD_REPLACED
from gpulayer.model.reasons.exits import EXIT_NONZERO, EXIT_ZERO, INTERRUPTED, SIGNAL
from gpulayer.model.reasons.files import DISK_FULL, WEIGHTS_UNAVAILABLE
from gpulayer.model.reasons.gpus import GPU_BROKEN
from gpulayer.model.reasons.health import CHECK_PENDING, CRASH_LOOP, NOT_LISTENING
from gpulayer.model.reasons.kind import codes_of
from gpulayer.model.reasons.queue import NEVER_FITS, NO_CAPACITY
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.starts import PORT_TAKEN
from gpulayer.model.serving.fallback import BuildFault, fallback_for, install_fault
from gpulayer.model.serving.plan_record import record_in
from gpulayer.model.units import format_duration
from gpulayer.wire.api.job_spec import spec_from_json
lazy from gpulayer.wire.api.jobs import JobStatusJson, ReasonJson, ReplicaJson, RolledBack

# vLLM prints the tracebacks of all its processes after the cause.
_OUTPUT_LINES_MAX = 1000
_FALLBACK_SECONDS_MAX = 15.0
_POLL_SECONDS = 0.2
# The next run does not depend on these ends of a run.
_TRANSIENT_ENDS = codes_of(RESTART_REQUESTED, INTERRUPTED, PORT_TAKEN)
# A transfer that has failed for one of these reasons needs no person.
_TRANSIENT_TRANSFER_FAILURES = ("hub_unreachable", "hub_rate_limited", "hub_listing", "unreachable", "no_leader")
# An engine is in these states for as long as it loads, and the steps show that.
_ROUTINE = codes_of(NOT_LISTENING, CHECK_PENDING)
# Their hints only name the log, which the error shows anyway.
_PLAIN_EXITS = codes_of(EXIT_NONZERO, EXIT_ZERO, SIGNAL, RETRYING, CRASH_LOOP)


class StartFailed(GpulayerError):
    """The model cannot start as it is. The hint has only the remedy; the caller adds what becomes of the job."""

    default_code = "start_failed"

    def __init__(
        self,
        message: str,
        *,
        hint: str,
        output: Sequence[str] = (),
        is_of_request: bool = False,
        is_undone: bool = False,
        end_code: str = "",
    ) -> None:
        error = start_error(output)
        super().__init__(message, hint=error.cause.step if error.cause else hint)
        self.output = output
        self.error_lines = error.lines
        self.fault = build_fault(error.cause, Reason(code=end_code, text=message))
        self.is_of_request = is_of_request or bool(error.cause and error.cause.is_of_request)
        """Another node would fail too."""
        self.is_undone = is_undone
        """The cluster has already rolled the service back."""


class ModelStart:
    def __init__(self, client: Client, job: Job, *, revision: int = 0, before: JobStatusJson | None = None) -> None:
        """`revision` is the one that an update must reach, and `before` the status before this command changed it."""
        self._client = client
        self._job = job
        self._replaced_errors: list[str] = []
        self._revision = revision
        # The update may be that of an earlier command, which has not waited for it.
        if not revision and before and before["rollout"] and before["rollout"]["back_to"] is not None:
            self._revision = before["revision"]
        spec = job.spec()
        self._references = spec.get("weights") or []
        record = record_in(spec.get("env") or {})
        self._knows_stages = record is not None and record.engine in BUILT_IN
        self._earlier_exits = {_exit_of(each) for each in before["replicas"]} if before else set()
        self._status: JobStatusJson | None = None
        self._is_first_start = before is None
        self._advised: set[str] = set()
        self._outlook = OutlookNews()

    def until_ready(self, wait_seconds: float | None) -> JobStatusJson:
        """Raises StartFailed, JobEnded or WaitTimeout."""
        try:
            with Steps(self._step) as steps:
                for status in self._job.watch(wait_seconds):
                    if self._status is not None and status["revision"] != self._status["revision"]:
                        self._references = self._job.spec().get("weights") or []
                    self._status = status
                    if self._is_first_start and status["state"] == "idle" and has_been_ready(status):
                        return status  # it was ready, and has unloaded itself between two statuses
                    self._check(status)
                    if advice := self._advice(status):
                        steps.note(*advice)
                    if is_serving(status):
                        return status
        except WaitTimeout:
            name = self._job.name
            message = f"{name} is not ready after {format_duration(wait_seconds or 0)}: {waiting_for(self._status)}"
            hint = f"it keeps starting; repeat the command to wait again, or stop it with: gpulayer job cancel {name}"
            raise WaitTimeout(message, hint=hint) from None
        raise AssertionError("a watch ends with an ended state")

    def _step(self) -> Step | None:
        status = self._status
        if status is None:
            return None
        return step_of(self._client, self._job, self._references, status, knows_stages=self._knows_stages)

    def _advice(self, status: JobStatusJson) -> list[str]:
        """Return the lines for each obstacle that is new."""
        pending = None if is_serving(status) else pending_instance(status)
        reasons = [each["warning"] for each in status["replicas"]]
        # A run that has failed ends the wait, with its own message.
        if pending and pending[1]["state"] in ("waiting", "assigned", "starting"):
            reasons.append(pending[1]["reason"])
        # While all GPUs are in use, an update waits for the room of its own old replica.
        skipped = (*_ROUTINE, NO_CAPACITY.code) if status["rollout"] else _ROUTINE
        lines, self._replaced_errors = self._replaced_errors, []
        for reason in reasons:
            if reason is None or not reason["hint"] or reason["code"] in skipped:
                continue
            topic = reason["text"] if reason["code"] == BUILD_REPLACED.code else reason["code"]
            if topic not in self._advised:
                self._advised.add(topic)
                lines += [f"{'warning' if reason['code'] == NEVER_FITS.code else 'note'}: {reason['text']}"]
                lines += [f"hint: {reason['hint']}"]
        return lines if is_serving(status) else [*lines, *self._outlook.lines(status)]

    def _check(self, status: JobStatusJson) -> None:
        """Raise the error that ends the wait, if there is one."""
        if status["state"] in ENDED_STATES:
            error = ended(status)
            if status["state"] != "failed":
                raise error
            raise StartFailed(error.message, hint=error.hint, output=_output(self._lines()), is_undone=True)
        if status["state"] in ("idle", "parked"):
            text = f"job {self._job.name} was stopped before it was ready: {reason_sentence(status['reason'])}"
            raise JobEnded(text, hint="repeat the command to start it again", state=status["state"])
        back = status["rolled_back"]
        rollout = status["rollout"]
        if self._revision and back is not None and back["revision"] >= self._revision:
            raise self._rolled_back(back)
        if is_serving(status):  # whatever happens to a replica that autoscaling adds
            return
        pending = pending_instance(status)
        if pending and reason_code(pending[1]["reason"]) == WEIGHTS_UNAVAILABLE.code:
            self._check_transfers(status["revision"])
        # During an update, a failure of the new revision is a rollback, and one of the old revision does not matter.
        if rollout is None or rollout["back_to"] is None:
            try:
                for replica in status["replicas"]:
                    self._check_replica(replica, status)
            except StartFailed as failure:
                if not self._wait_for_fallback(failure.fault, status["revision"]):
                    raise
                self._replaced_errors = failure.error_lines

    def _wait_for_fallback(self, fault: BuildFault | None, revision: int) -> bool:
        """Return whether the cluster tries another build or backend, and wait for that if it is about to."""
        deadline = time.monotonic() + _FALLBACK_SECONDS_MAX
        while fault is not None and time.monotonic() < deadline:
            document = dict(self._job.spec())
            if document.pop("revision") != revision:
                return True
            if fallback_for(spec_from_json(document), fault) is None:
                break
            time.sleep(_POLL_SECONDS)
        return False

    def _check_transfers(self, revision: int) -> None:
        for weights in transfers_of(self._client, self._references):
            failures = [each["failure"] for each in weights["transfers"]]
            lasting = [each for each in failures if each and each["code"] not in _TRANSIENT_TRANSFER_FAILURES]
            if len(lasting) == len(failures):
                fault = install_fault(lasting[0]["code"], lasting[0]["text"])
                if conda_build_in(weights["reference"]) and self._wait_for_fallback(fault, revision):
                    return
                action = "install" if weights["reference"].startswith("env://") else "fetch"
                message = (
                    f"cannot {action} {weights['name']} on {weights['transfers'][0]['node']}: {lasting[0]['text']}"
                )
                # A full disk is a matter of one node.
                is_of_request = lasting[0]["code"] not in (DISK_FULL.code, "storage_failed")
                raise StartFailed(message, hint=lasting[0]["hint"], is_of_request=is_of_request)

    def _check_replica(self, replica: ReplicaJson, status: JobStatusJson) -> None:
        reason = replica["reason"]
        last_exit = replica["last_exit"]
        if replica["state"] == "ready" or replica["surplus"] or reason_code(reason) in _TRANSIENT_ENDS:
            return
        if reason_code(replica["warning"]) == GPU_BROKEN.code:
            return  # it is queued again, for a GPU that works
        if replica["state"] == "waiting" and reason and reason["code"] in IMAGE_FAILURES:
            raise StartFailed(reason["text"], hint=reason["hint"], end_code=reason["code"])
        # A group, or a replica that is moved, is placed again instead of being restarted.
        if replica["state"] == "waiting" and (reason_code(reason) == RETRYING.code or status["crash_looping"]):
            raise self._failed_run(replica, reason, self._lines(previous=True))
        if replica["state"] in ("backing_off", "ended") and reason_code(reason) != CANCELLED.code:
            raise self._failed_run(replica, reason, self._lines_of(replica, replica["run"]))
        # The next run may have begun before any status showed the pause.
        if last_exit and last_exit["ended_by"] == "itself" and _exit_of(replica) not in self._earlier_exits:
            why: ReasonJson = {"code": EXIT_NONZERO.code, "headline": "", "text": last_exit["text"], "hint": ""}
            raise self._failed_run(replica, why, self._lines_of(replica, last_exit["run"]))

    def _failed_run(self, replica: ReplicaJson, reason: ReasonJson | None, lines: list[LogLine]) -> StartFailed:
        where = f" on {replica['node']}" if replica["node"] else ""
        hint = reason["hint"] if reason and reason["code"] not in _PLAIN_EXITS else ""
        message = f"{self._job.name} failed to start{where}: {reason_sentence(reason)}"
        return StartFailed(message, hint=hint, output=_output(lines), end_code=reason_code(reason) or "")

    def _rolled_back(self, back: RolledBack) -> StartFailed:
        lines = [line for line in self._lines(previous=True) if line.revision == back["revision"]]
        message = f"revision {back['revision']} of {self._job.name} failed: {reason_sentence(back['reason'])}"
        hint = back["reason"]["hint"] if back["reason"] and not lines else ""
        return StartFailed(message, hint=hint, output=_output(lines), is_undone=True)

    def _lines_of(self, replica: ReplicaJson, run: int) -> list[LogLine]:
        # Another attempt may have a run with the same number.
        return [line for line in self._lines(replica["index"], run) if line.attempt == replica["attempt"]]

    def _lines(self, replica: int | None = None, run: int | None = None, *, previous: bool = False) -> list[LogLine]:
        with suppress(GpulayerError):
            return list(self._job.logs(replica=replica, run=run, previous=previous, tail=_OUTPUT_LINES_MAX))
        return []


def has_been_ready(status: JobStatusJson) -> bool:
    scaling = status["autoscaling"]
    return bool(status["ready"] or (scaling and scaling["start_seconds"] is not None))


def is_serving(status: JobStatusJson) -> bool:
    """Return whether the replicas that the service must have are ready. Autoscaling may be starting further ones."""
    if (status["rollout"] is not None and not is_paused(status)) or not status["ready"]:
        return False
    scaling = status.get("autoscaling")
    return status["ready"] >= scaling["min_replicas"] if scaling else is_all_ready(status)


def _exit_of(replica: ReplicaJson) -> tuple[int, int, int]:
    return replica["index"], replica["attempt"], replica["last_exit"]["run"] if replica["last_exit"] else 0


def _output(lines: Sequence[LogLine]) -> list[str]:
    return [line.text for line in lines if line.kind == "output"]
