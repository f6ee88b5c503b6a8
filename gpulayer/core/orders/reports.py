"""Convert the agent's reports to log commands."""

from __future__ import annotations

from typing import TypeAlias

from gpulayer.core.cluster.commands import ReplicaAccepted, ReplicaEnded, ReplicaRefused, ReplicaReleased
from gpulayer.core.replica.messages import AttemptEffect, Report, ReportAccepted, ReportRefused, ReportReleased
from gpulayer.model.replica import HOST_FAULT_REASONS

LogReport: TypeAlias = ReplicaEnded | ReplicaReleased | ReplicaRefused | ReplicaAccepted


def report_of(effect: AttemptEffect) -> LogReport | None:
    """Return the command for an effect, or None if the effect is not a report."""
    job, replica, attempt = effect.attempt.replica.job, effect.attempt.replica.index, effect.attempt.attempt
    match effect.effect:
        case Report(outcome=outcome, released=released):
            return ReplicaEnded(
                job=job,
                replica=replica,
                attempt=attempt,
                outcome=outcome,
                released=released,
                start_failed=outcome.result == "failed" and outcome.reason.code in HOST_FAULT_REASONS,
            )
        case ReportReleased():
            return ReplicaReleased(job=job, replica=replica, attempt=attempt)
        case ReportRefused(reason=reason, observed=observed):
            return ReplicaRefused(job=job, replica=replica, attempt=attempt, reason=reason, observed=observed)
        case ReportAccepted():
            return ReplicaAccepted(job=job, replica=replica, attempt=attempt)
        case _:
            return None
