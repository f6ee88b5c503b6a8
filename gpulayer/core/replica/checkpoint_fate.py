"""Decide what a node does with a checkpoint that it has, from the leader's description of the replica. Pure.

    needed        A live replica has it as its latest sandbox or copy, or is restoring from it.
    superseded    The log has recorded a successor, which was on disk and verified before that. Its duplicates go.
    result        An ended job's last sandbox. It stays for as long as the job's other files do.
    fallback      An ended job's last copy. It stays until the sandbox is found to have a settled checkpoint.
    uncommitted   A copy that the log does not know yet. It is deleted if that lasts.
    expired       A copy whose job has succeeded, or is no longer known. It is deleted.

A sandbox's files are deleted only if the leader names their successor, and never because it knows nothing of them.
"""

from typing import Literal

from msgspec import Struct

from gpulayer.model.ids import AttemptId, JobId, NodeId
from gpulayer.model.jobs.replicas.replica import Saved

type Fate = Literal["needed", "superseded", "result", "fallback", "uncommitted", "expired"]


class Standing(Struct, frozen=True):
    """The state of one replica's checkpoint."""

    checkpoints: tuple[Saved, ...] = ()
    needed: tuple[Saved, ...] = ()
    needs_final_copy: bool = False
    targets: tuple[NodeId, ...] = ()
    sole_place: Saved | None = None
    heir: JobId | None = None
    """The live job that resumes this replica. The fields above then describe that job's replica."""
    latest_attempt: int = 0
    """The attempt whose sandbox has, or ended with, the replica's checkpoint. 0 if that is unknown."""
    attempts: int = 0
    ended_with: tuple[Saved, ...] = ()
    """The sandbox and the copy of a replica that has ended without success."""
    is_being_restored: bool = False
    """The next attempt is reading the sandbox, and knows of no final copy."""


def is_place(saved: Saved | None, node: NodeId, attempt: AttemptId, serial: int, heir: JobId | None = None) -> bool:
    """Return whether `saved`, which belongs to the replica of `attempt` or to its heir, is this checkpoint."""
    if saved is None or (saved.job or heir or attempt.replica.job) != attempt.replica.job:
        return False
    return (saved.node, saved.attempt, saved.serial) == (node, attempt.attempt, serial)


def fate_of(node: NodeId, attempt: AttemptId, serial: int, standing: Standing, *, has_run: bool = False) -> Fate:
    """Return the fate of a copy, or with serial 0 of the sandbox of an attempt that is no longer assigned."""
    if any(is_place(each, node, attempt, serial, standing.heir) for each in standing.needed):
        return "needed"
    if not serial and has_run and attempt.attempt > standing.latest_attempt > 0:
        return "result"  # it was stopped for an older run, which only probably has come further
    if not serial:
        return _fate_of_sandbox(attempt.attempt, standing)
    if any(is_place(each, node, attempt, serial) for each in standing.ended_with):
        return "fallback"
    committed = (*standing.checkpoints, *standing.ended_with)
    if any(each.serial > serial for each in committed):
        return "superseded"
    return "uncommitted" if standing.needed else "expired"


def _fate_of_sandbox(attempt: int, standing: Standing) -> Fate:
    latest = standing.latest_attempt
    # A later attempt was stopped before its command started, and has only a duplicate. An attempt that the leader has
    # never placed is left alone: the cluster has been restored from a backup.
    is_duplicate = 0 < latest < attempt <= standing.attempts
    return "superseded" if attempt < latest or is_duplicate else "result"
