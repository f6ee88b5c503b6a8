"""Convert the agent's reports to log commands."""

from collections.abc import Iterable

from msgspec.structs import replace

from gpulayer.core.cluster.commands import (
    FilesArrived,
    FilesFound,
    ImagePulled,
    ReplicaAccepted,
    ReplicaEnded,
    ReplicaPrepared,
    ReplicaRefused,
    ReplicaReleased,
    WarnJob,
)
from gpulayer.core.replica.messages import AttemptEffect, Report, ReportAccepted, ReportRefused, ReportReleased
from gpulayer.model.reasons.files import FILLING_DISK, SANDBOX_FULL
from gpulayer.model.reasons.starts import HOST_FAULT_REASONS
from gpulayer.model.state.features import features_needed

type LogReport = (
    ReplicaEnded
    | ReplicaReleased
    | ReplicaRefused
    | ReplicaAccepted
    | ImagePulled
    | ReplicaPrepared
    | FilesFound
    | FilesArrived
    | WarnJob
)


def report_of(effect: AttemptEffect) -> LogReport | None:
    """Return the command for an effect, or None if the effect is not a report."""
    job = effect.attempt.replica.job
    replica = effect.attempt.replica.index
    attempt = effect.attempt.attempt
    match effect.effect:
        case Report(outcome=outcome, released=released):
            filled_disk = outcome.reason.code == FILLING_DISK.code
            if filled_disk:  # if the replica ends for it, programs expect the released code
                outcome = replace(outcome, reason=replace(outcome.reason, code=SANDBOX_FULL.code))
            return ReplicaEnded(
                job=job,
                replica=replica,
                attempt=attempt,
                outcome=outcome,
                released=released,
                start_failed=outcome.result == "failed" and outcome.reason.code in HOST_FAULT_REASONS,
                filled_disk=filled_disk,
            )
        case ReportReleased():
            return ReplicaReleased(job=job, replica=replica, attempt=attempt)
        case ReportRefused(reason=reason, observed=observed):
            return ReplicaRefused(job=job, replica=replica, attempt=attempt, reason=reason, observed=observed)
        case ReportAccepted(is_preparing=is_preparing):
            return ReplicaAccepted(job=job, replica=replica, attempt=attempt, has_no_work=is_preparing)
        case _:
            return None


def is_from_gateway(report: LogReport) -> bool:
    """Return whether any node may send it. A gateway also relays for jobs that have ended, or that run elsewhere."""
    return isinstance(report, WarnJob) and report.code == "connections_dropped"


def readable_at(feature_level: int, report: LogReport) -> LogReport:
    """Return the report in a form that every leader of this feature level can decode.

    During an upgrade, the leader may not know a warning's code, and would close the connection. The text matters more.
    """
    if isinstance(report, WarnJob) and features_needed(report, above=feature_level):
        return replace(report, code="input_changed")
    return report


def merged(reports: Iterable[LogReport]) -> list[LogReport]:
    """Return the reports in order, with each release folded into its attempt's end if that is among them."""
    result: list[LogReport] = []
    ends: dict[tuple[str, int, int], tuple[int, ReplicaEnded]] = {}
    for report in reports:
        attempt = report.job, report.replica, report.attempt
        if isinstance(report, ReplicaReleased) and attempt in ends:
            place, end = ends[attempt]
            result[place] = replace(end, released=True)
            continue
        if isinstance(report, ReplicaEnded):
            ends[attempt] = len(result), report
        result.append(report)
    return result
