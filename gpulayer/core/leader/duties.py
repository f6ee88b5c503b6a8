"""The table of the leader's duties besides planning. Pure.

Each duty is a small state machine in a module of its own. It follows the replicated state, observes the nodes' reports,
and returns the commands that are due. To add one, write its module and give it an entry in `Duties`.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

from gpulayer.core.cluster.commands import Command
from gpulayer.core.cluster.nodes.feature_levels import LevelRaiser
from gpulayer.core.leader.jobs.backoffs import Backoffs
from gpulayer.core.leader.jobs.duplicate_replicas import DuplicateResolver
from gpulayer.core.leader.jobs.failed_starts import FailedStarts
from gpulayer.core.leader.nodes.device_faults import DeviceFaults
from gpulayer.core.leader.nodes.node_changes import NodeChanges
from gpulayer.core.leader.nodes.node_reports import NodeReported
from gpulayer.core.leader.nodes.shutdown_notes import ShutdownNotes
from gpulayer.core.leader.scheduling.failed_moves import FailedMoves
from gpulayer.core.leader.scheduling.planning import Planning
from gpulayer.core.leader.services.failing_replicas import FailingReplicas
from gpulayer.core.leader.services.group_moves import GroupMoves
from gpulayer.core.leader.services.readiness import Readiness
from gpulayer.core.leader.services.release_watch import ReleaseWatch
from gpulayer.core.leader.services.rollout import Rollouts
from gpulayer.core.leader.serving.stand_ins import StandIns
from gpulayer.core.leader.serving.used_models import UsedModels
from gpulayer.core.placement.explaining.what_if import WhatIf
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.units import Duration, Instant


class _HasDeadline(Protocol):
    @property
    def deadline(self) -> Instant: ...


def _ignore(*_: object) -> None:
    pass


@dataclass(frozen=True, slots=True)
class _Duty:
    core: _HasDeadline
    due: Callable[[ClusterState, Instant], Sequence[Command]]
    follow: Callable[[ClusterState, ClusterState, Instant], None] = _ignore
    observe: Callable[[NodeReported, Instant], None] = _ignore


class Duties:
    def __init__(self, planning: Planning, what_if: WhatIf, observed_interval: Duration) -> None:
        self._state = ClusterState()
        self._planning = planning
        self._what_if = what_if
        self._ready = Readiness()
        self._passing = Readiness()
        self._node_changes = node_changes = NodeChanges(observed_interval)
        releases = ReleaseWatch(self._passing)
        self._rollouts = rollouts = Rollouts(
            self._ready,
            fits_instead=self._fits_instead,
            fits_beside=self._fits_beside,
            may_ever_fit=self._may_ever_fit,
            may_blame=releases.may_blame,
        )
        levels = LevelRaiser()
        device_faults = DeviceFaults()
        backoffs = Backoffs()
        duplicates = DuplicateResolver(self._passing)
        failed_starts = FailedStarts(self._ready)
        failing = FailingReplicas(fits_elsewhere=self._fits_elsewhere)
        group_moves = GroupMoves(self._ready, fits_instead=self._fits_instead)
        failed_moves = FailedMoves(planning.traffic.failing)
        shutdowns = ShutdownNotes()
        used_models = UsedModels(planning, self._ready)
        stand_ins = StandIns(planning, self._ready)
        # Their commands are proposed in this order. The last report of a node that is not alive counts as none.
        self._duties = (
            _Duty(levels, levels.due, observe=lambda report, _: levels.observe(report.node, report.facts)),
            _Duty(
                node_changes,
                lambda _, now: node_changes.due(now),
                follow=node_changes.follow,
                observe=lambda report, now: node_changes.observe(
                    report.node, report.facts if report.is_alive else None, self._state, now
                ),
            ),
            _Duty(shutdowns, shutdowns.due, observe=shutdowns.observe),
            _Duty(duplicates, duplicates.due, follow=duplicates.follow),
            _Duty(
                rollouts,
                rollouts.due,
                follow=lambda before, after, _: rollouts.follow(before, after),
                observe=self._observe_rollouts,
            ),
            _Duty(
                releases,
                lambda _, now: releases.due(now, planning.now_utc(now)),
                follow=releases.follow,
                observe=lambda report, _: releases.observe(report.node, report.statuses if report.is_alive else {}),
            ),
            _Duty(
                failed_starts,
                failed_starts.due,
                observe=lambda report, now: failed_starts.observe(
                    report.node, report.start_failed if report.is_alive else {}, now
                ),
            ),
            _Duty(
                failing,
                failing.due,
                observe=lambda report, now: failing.observe(
                    report.node, report.statuses if report.is_alive else {}, now
                ),
            ),
            _Duty(used_models, used_models.due, follow=used_models.follow, observe=used_models.observe),
            _Duty(stand_ins, stand_ins.due, follow=stand_ins.follow, observe=stand_ins.observe),
            _Duty(device_faults, device_faults.due, follow=device_faults.follow),
            _Duty(backoffs, lambda _, now: backoffs.due(now), follow=backoffs.follow),
            _Duty(group_moves, group_moves.due, follow=group_moves.follow),
            _Duty(
                failed_moves,
                lambda state, now: failed_moves.due(state, now, planning.now_utc(now)),
                follow=failed_moves.follow,
            ),
        )

    @property
    def deadline(self) -> Instant:
        return min(duty.core.deadline for duty in self._duties)

    def follow(self, before: ClusterState, after: ClusterState, now: Instant) -> None:
        """Process a newer state."""
        self._state = after
        for duty in self._duties:
            duty.follow(before, after, now)

    def observe(self, report: NodeReported, now: Instant) -> None:
        # An instance whose last check failed is still listed, but must not replace another one.
        passing = report.ready - {id for id, check in report.checks.items() if check.failures}
        self._ready.observe(report.node, report.ready if report.is_alive else None, now)
        self._passing.observe(report.node, passing if report.is_alive else None, now)
        for duty in self._duties:
            duty.observe(report, now)

    def due(self, now: Instant) -> list[Command]:
        """Return the commands to propose now."""
        return [command for duty in self._duties for command in duty.due(self._state, now)]

    def check(self) -> None:
        """Assert the invariants that hold between steps."""
        self._node_changes.check()

    def _observe_rollouts(self, report: NodeReported, now: Instant) -> None:
        if not report.is_alive:
            self._rollouts.forget(report.node)
            return
        self._rollouts.observe(
            report.node,
            now,
            attempts=report.attempts,
            ready=report.ready,
            busy=report.busy,
            backing_off=report.backing_off,
            failed=report.failed,
            checks=report.checks,
            statuses=report.statuses,
        )

    def _fits_instead(self, job: Job, replicas: Sequence[int]) -> bool:
        return self._what_if.fits_instead(self._state, job, replicas, self._planning.closed_nodes())

    def _may_ever_fit(self, job: Job) -> bool:
        return self._what_if.may_ever_fit(self._state, job)

    def _fits_elsewhere(self, job: Job, instance: Assignment) -> bool:
        return self._what_if.fits_elsewhere(self._state, job, instance, self._planning.closed_nodes())

    def _fits_beside(self, job: Job, replica: int) -> bool:
        return self._what_if.fits_beside(self._state, job, replica)
