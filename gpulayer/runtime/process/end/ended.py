"""Describe an ended attempt to the steps that follow it."""

from pathlib import Path
from typing import NamedTuple

from gpulayer.core.replica.messages import Order
from gpulayer.model.jobs.replicas.replica import Exit
from gpulayer.model.jobs.warnings import KeptCode


class Ended(NamedTuple):
    order: Order
    sandbox: Path
    logs: Path
    has_account: bool
    """False if it has run as the daemon."""
    started_at_utc: float
    ended_at_utc: float
    has_succeeded: bool
    exit: Exit
    """That of its last run."""


class Finding(NamedTuple):
    """A warning that stays with the job."""

    code: KeptCode
    text: str
    holds: bool = False
    """The remaining tasks must not start."""
