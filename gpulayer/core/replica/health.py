"""Schedule the health checks of one run, and turn their results into a verdict.

Pure. runtime/checks runs the probes; lifecycle.py lists, unlists and restarts the run according to the verdict.

    starting ── pass ──> healthy ── unready_after failures ──> unhealthy ── restart_after failures: restart_due
                          ^   ^─────────────── pass ───────────────┘
    trial ───── pass ─────┘         (trial: the check was changed while the run was listed)

Invariants:
- no failure counts before the first pass of a run, so a check never ends a slow load;
- a changed check unlists nothing until the leader has had time to roll the change back;
- outside `starting`, at most one probe is in flight.

The caller must call `begin` when `deadline` is due, and `finish` exactly once for each `begin`.
"""

from msgspec.structs import replace

from gpulayer.core.replica.polling import poll_seconds
from gpulayer.model.jobs.services.check import CheckResult, CheckStage, CheckStatus, HealthCheck
from gpulayer.model.reasons.health import CHECK_FAILED, CHECK_PENDING, UNHEALTHY
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.units import NEVER, Instant

STARTING_INTERVAL_SECONDS = 0.5
# A run for which requests may be waiting gets a request up to this often. A command is too costly for that.
AWAITED_SECONDS_MIN = 1 / 64
# A server may leave requests unanswered while it loads, so a further request is sent beside the pending ones.
# Commands never overlap: slow ones would compete for the CPU until all of them timed out.
STARTING_OVERLAP_SECONDS = 1.0
STARTING_IN_FLIGHT_MAX = 16
# How long a changed check that has failed stays on trial. The leader normally rolls it back within a second.
TRIAL_GRACE_SECONDS = 30.0


class Health:
    """The checks of one run under one check definition."""

    def __init__(self, check: HealthCheck, stage: CheckStage, now: Instant, *, is_awaited: bool = False) -> None:
        self.check = check
        self._is_awaited = is_awaited
        self.status = CheckStatus(stage=stage)
        self._created_at = now
        self._began_at: Instant | None = None
        self._serial = 0
        self._in_flight: set[int] = set()
        self._trial_ends_at: Instant = NEVER

    @property
    def deadline(self) -> Instant:
        """When the next probe is due."""
        if self._began_at is None:
            return self._created_at
        if self.status.stage != "starting":
            return NEVER if self._in_flight else Instant(self._began_at + self.check.interval_seconds)
        if not self._in_flight:
            seconds = STARTING_INTERVAL_SECONDS
            if self._is_awaited and self.check.command is None:
                seconds = poll_seconds(self._began_at - self._created_at, least=AWAITED_SECONDS_MIN)
            return Instant(self._began_at + min(seconds, self.check.interval_seconds))
        may_overlap = self.check.command is None and len(self._in_flight) < STARTING_IN_FLIGHT_MAX
        return Instant(self._began_at + STARTING_OVERLAP_SECONDS) if may_overlap else NEVER

    def begin(self, now: Instant) -> int:
        """Record that a probe starts, and return its serial for `finish`."""
        self._serial += 1
        self._began_at = now
        self._in_flight.add(self._serial)
        return self._serial

    def finish(self, serial: int, result: CheckResult | None, now: Instant) -> bool:
        """Record a probe's result (None: it was inconclusive). Return whether the new status must be published.

        A steady run publishes nothing, so its checks cause neither agent steps nor gossip.
        """
        if serial not in self._in_flight:
            return False
        self._in_flight.remove(serial)
        if result is None:
            return False
        before = self.status
        if result.passed:
            self._in_flight.clear()  # requests sent during the load say nothing about the loaded server
            self.status = CheckStatus(stage="healthy", last=result)
        else:
            self.status = self._after_failure(result, now)
        return self._significant(self.status) != self._significant(before)

    def _after_failure(self, result: CheckResult, now: Instant) -> CheckStatus:
        check = self.check
        stage = self.status.stage
        failures = self.status.failures + 1
        if stage == "starting":
            return replace(self.status, last=result)
        if stage == "trial":
            if failures == check.unready_after:
                self._trial_ends_at = Instant(now + TRIAL_GRACE_SECONDS)
            if now < self._trial_ends_at:
                return CheckStatus(stage="trial", last=result, failures=failures)
            return CheckStatus(stage="unhealthy", last=result, failures=check.unready_after)
        return CheckStatus(
            stage="unhealthy" if failures >= check.unready_after else stage,
            last=result,
            failures=failures,
            restart_due=0 < check.restart_after <= failures,
        )

    def _significant(self, status: CheckStatus) -> object:
        failures = min(status.failures, max(self.check.unready_after, self.check.restart_after))
        return status.stage, failures, status.restart_due, status.last and (status.last.passed, status.last.summary)


def problem(check: HealthCheck, status: CheckStatus) -> Reason | None:
    """Return why the check keeps the run unlisted, or None if it does not."""
    last = "" if status.last is None else f": {status.last.summary}"
    if status.stage == "starting":
        return CHECK_PENDING.reason(f"{check.label} has not passed yet{last}")
    if status.stage == "unhealthy":
        return CHECK_FAILED.reason(f"{check.label} is failing{last}")
    return None


def restart_reason(check: HealthCheck, status: CheckStatus) -> Reason:
    last = "" if status.last is None else f": {status.last.summary}"
    return UNHEALTHY.reason(f"{check.label} failed {status.failures} times in a row{last}")
