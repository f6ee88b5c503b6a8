"""Adapt the specification of an earlier revision, so that a service can run it again."""

from msgspec.structs import replace

from gpulayer.model.jobs.declarations import OPTIONS
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.spec_rules import STATEFUL_CONFLICTS

SCALING_OPTIONS = tuple(name for name, each in OPTIONS.items() if each.group == "autoscaling")


def as_stateful_as(current: JobSpec, earlier: JobSpec) -> JobSpec:
    """A rollback to a revision from before `--stateful` must not leave the service's files behind."""
    if not current.stateful or earlier.stateful:
        return earlier
    conflicting = {name: getattr(current, name) for name in (*STATEFUL_CONFLICTS, *SCALING_OPTIONS)}
    return replace(earlier, stateful=True, **conflicting)
