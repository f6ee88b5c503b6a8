"""Wait until the services that an apply has changed are ready, and until its handovers are due."""

import os
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

from gpulayer.cli.errors import Interrupted
from gpulayer.cli.jobs.kept_files import note_kept_files
from gpulayer.cli.render import note, reason_sentence
from gpulayer.client.methods.waits import ENDED_STATES, ended, is_all_ready, is_paused, waiting_for
from gpulayer.client.sync import Client, Job
from gpulayer.model.errors import GpulayerError, JobEnded, Refused, Unreachable, WaitTimeout
from gpulayer.model.units import format_duration
from gpulayer.optional.apply.cli.files import Files
from gpulayer.optional.apply.cli.report import listed
from gpulayer.optional.apply.cli.sender import Sender
lazy from gpulayer.wire.api.jobs import JobStatusJson
lazy from gpulayer.wire.api.responses.administration import AppliedJson, HandoverJson

_PAUSE_SECONDS_MIN = 0.2
# A round of polls takes at most this share of the daemon's time, however large the set is.
_BUSY_SHARE_MAX = 0.2
_QUIET_SECONDS = 2.0
_REPORT_SECONDS = 10.0
_REPORTED_MAX = 3
# A service may crash until another is ready. Once it alone is awaited, it gets this many further runs.
_FURTHER_RUNS = 2


class Waiter:
    """All its waits together end after `seconds`."""

    def __init__(self, client: Client, seconds: float) -> None:
        self._client = client
        self._seconds = seconds
        self._ends_at = time.monotonic() + seconds
        self._report_at = time.monotonic() + _QUIET_SECONDS
        self._reported = list[str]()
        self._restarts: dict[str, int] = {}
        """By job: its restarts when nothing but crash-looping services was left to wait for."""

    def until_handover(self, sender: Sender, files: Files, found: AppliedJson) -> None:
        """Return when one of the waiting handovers is due. Raises JobEnded if a new service fails."""
        waiting = [each for each in found["handovers"] if not each["is_due"]]
        revisions = {each["job_id"]: each["revision"] for each in found["awaited"]}
        old, new = ([path for each in waiting for path in each[side]] for side in ("old", "new"))
        if not any(each["stops_first"] for each in waiting):
            note(f"waiting for {listed(new, files)} to be ready, before {listed(old, files)} stops")
        hint = f"{listed(old, files)} keeps serving; apply again with --prune to continue"
        try:
            while True:
                began = time.monotonic()
                try:
                    statuses = [self._status(id) for each in waiting for id in each["job_ids"]]
                    for status in statuses:
                        _check_not_failed(status, revisions.get(status["id"]))
                    if _is_any_due(sender.send(dry_run=True)["handovers"]):
                        return
                    self._check_not_only_crashing(statuses)
                    self._pause(began, [_progress_of(each) for each in statuses])
                except Unreachable as error:
                    self._pause(began, [error.message])
        except (JobEnded, WaitTimeout) as error:
            error.hint = f"{hint}; {error.hint}" if error.hint else hint
            raise
        except KeyboardInterrupt:
            raise Interrupted("the handover is not complete", hint=hint) from None

    def until_in_effect(self, found: AppliedJson, files: Files) -> None:
        """Raises JobEnded if a service fails or is rolled back."""
        removed = {each["job_id"] for each in found["changes"] if each["action"] == "remove"}
        left = {each["job_id"]: each["revision"] for each in found["awaited"]}
        stopped = [path for each in found["handovers"] if each["stops_first"] for path in each["old"]]
        way_back = f"{', '.join(stopped)} was stopped first, and returns with its table; " if stopped else ""
        latest: dict[str, JobStatusJson] = {}
        try:
            while left:
                began = time.monotonic()
                try:
                    latest |= {id: self._status(id) for id in left}
                    pending = [latest[id] for id in left if not _is_done(latest[id], left, removed)]
                except Unreachable as error:
                    self._pause(began, [error.message])
                    continue
                left = {each["id"]: left[each["id"]] for each in pending}
                if pending:
                    self._check_not_only_crashing(pending)
                    self._pause(began, list(map(_progress_of, pending)))
            kept = [note_kept_files(each, _bundle_of(files, each["name"])) for each in latest.values()]
            note(f"every {'other ' if any(kept) else ''}change has taken effect")
        except JobEnded as error:
            error.hint = f"{way_back}{error.hint}"
            raise
        except WaitTimeout as error:
            error.hint = f"{way_back}the changes continue; see gpulayer job list"
            raise
        except KeyboardInterrupt:
            raise Interrupted("the changes are committed, and continue", hint="see gpulayer job list") from None

    def until_names_are_free[T](self, attempt: Callable[[], T]) -> T:
        """Repeat an apply while a stopping service has a name that it needs, as when a prune is reverted at once."""
        while True:
            began = time.monotonic()
            try:
                return attempt()
            except Refused as error:
                if error.code != "job_stopping":
                    raise
                self._pause(began, [error.message])

    def _check_not_only_crashing(self, pending: Sequence[JobStatusJson]) -> None:
        """Raise JobEnded for a service that is restarted for ever. A failing update is left to its rollback."""
        if not all(each["crash_looping"] and not each["ready"] and each["rollout"] is None for each in pending):
            self._restarts = {}
            return
        for status in pending:
            if status["restarts"] >= self._restarts.setdefault(status["id"], status["restarts"]) + _FURTHER_RUNS:
                message = f"job {status['name']} is crash-looping: {waiting_for(status)}"
                raise JobEnded(message, hint=f"see gpulayer job logs {status['name']}")

    def _status(self, id: str) -> JobStatusJson:
        return Job(self._client, id, id).status()

    def _pause(self, began: float, progress: list[str]) -> None:
        now = time.monotonic()
        more = [f"and {len(progress) - _REPORTED_MAX} more"] if len(progress) > _REPORTED_MAX else []
        shown = [*progress[:_REPORTED_MAX], *more]
        if now >= self._ends_at:
            raise WaitTimeout(f"not complete after {format_duration(self._seconds)}: {'; '.join(shown)}")
        if now >= self._report_at and shown != self._reported:
            self._report_at = now + _REPORT_SECONDS
            self._reported = shown
            for line in shown:
                note(line)
        time.sleep(min(max(_PAUSE_SECONDS_MIN, (now - began) / _BUSY_SHARE_MAX), self._ends_at - now))


def _bundle_of(files: Files, service: str) -> str | None:
    entry = files.entries.get(f"services.{service}")
    if entry is None or not isinstance(bundle := entry.value.get("bundle"), str):
        return None
    return os.path.join(os.path.dirname(entry.file), os.path.expanduser(bundle))


def _is_any_due(handovers: Iterable[HandoverJson]) -> bool:
    """A handover also ends when the old service has no replica left."""
    states = [each["is_due"] for each in handovers]
    return any(states) or not states


def _is_done(status: JobStatusJson, revisions: Mapping[str, int], removed: Collection[str | None]) -> bool:
    if status["id"] in removed:
        return status["state"] in ENDED_STATES
    _check_not_failed(status, revisions[status["id"]])
    has_surplus = any(each["surplus"] for each in status["replicas"])
    return status["rollout"] is None and is_all_ready(status) and not has_surplus


def _check_not_failed(status: JobStatusJson, revision: int | None) -> None:
    """Raise JobEnded if a service will not be ready without a person's action."""
    name = status["name"]
    back = status["rolled_back"]
    scaling = status.get("autoscaling")
    error: GpulayerError
    # A later update that has superseded this one is rolled back together with it.
    if revision is not None and back is not None and back["revision"] >= revision:
        error = JobEnded(f"revision {back['revision']} of {name} is rolled back: {reason_sentence(back['reason'])}")
        error.hint = f"see gpulayer job logs --previous {name}"
    elif status["state"] in ENDED_STATES:
        error = ended(status)
        error.hint = f"see gpulayer job logs {status['id']}"
    elif is_paused(status):
        error = JobEnded(f"{name} is {reason_sentence(status['reason'])}")
        error.hint = f"run gpulayer job promote {name}, or gpulayer job rollback {name}"
    elif status["state"] == "idle" and scaling and scaling["start_seconds"] is None:
        error = JobEnded(f"job {name} was stopped before it was ready: {reason_sentence(status['reason'])}")
        error.hint = f"see gpulayer job logs {name}"
    elif gone := [each for each in status["replicas"] if each["state"] == "ended" and not each["surplus"]]:
        error = JobEnded(f"replica {gone[0]['index']} of {name} has ended: {reason_sentence(gone[0]['reason'])}")
        error.hint = f"see gpulayer job logs {status['id']}"
    else:
        return
    raise error


def _progress_of(status: JobStatusJson) -> str:
    return f"{status['name']}: {waiting_for(status) or status['state']}"
