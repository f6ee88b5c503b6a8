"""Decide which failing replica may restart next, and which moves or changes its directory. Pure; runs on the leader.

Nodes report failing checks and failed starts in their records. A node never restarts a replica for its check without
the leader's permit, so a fault that all replicas share cannot restart them all at once. relocation.py and
directory_trials.py apply the commands.
"""

from collections.abc import Callable, Mapping

from gpulayer.core.cluster.commands import MoveReplica, PermitRestart, TryOtherDirectory
from gpulayer.core.cluster.jobs.relocation import may_move_after_failures
from gpulayer.core.cluster.services.directory_trials import has_only_failed, next_trial
from gpulayer.core.placement.fitting.fit import Choice, fit, left_of
from gpulayer.model.ids import AttemptId, JobId, NodeId
from gpulayer.model.jobs.replicas.replica import Assignment, ReplicaStatus
from gpulayer.model.reasons.health import UNHEALTHY
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.starts import start_failures
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.units import MILLI, NEVER, Duration, Instant

MOVE_AFTER_FAILED_STARTS = 3
MOVE_AFTER_CHECK_RESTARTS = 2
# Room elsewhere can appear without a report from the failing replica, and a proposal can be lost.
POLL_SECONDS = Duration(1.0)

type _Remedy = PermitRestart | MoveReplica | TryOtherDirectory


class FailingReplicas:
    """Tracks the replicas that are due for a check restart or cannot start."""

    def __init__(self, *, fits_elsewhere: Callable[[Job, Assignment], bool]) -> None:
        """`fits_elsewhere`: whether a node on which the replica has not failed has room for it now."""
        self._fits_elsewhere = fits_elsewhere
        self._statuses: dict[NodeId, Mapping[AttemptId, ReplicaStatus]] = {}
        self._failing: dict[NodeId, list[AttemptId]] = {}
        self._poll_at: Instant = NEVER

    @property
    def deadline(self) -> Instant:
        return self._poll_at

    def observe(self, node: NodeId, statuses: Mapping[AttemptId, ReplicaStatus], now: Instant) -> None:
        """Take a node's record; `statuses` is empty for a node that is not alive."""
        self._statuses.pop(node, None)
        self._failing.pop(node, None)
        if statuses:
            self._statuses[node] = statuses
        if failing := [id for id, status in statuses.items() if status.is_restart_due or _cannot_start(status)]:
            self._failing[node] = failing
            if self._poll_at == NEVER:
                self._poll_at = now

    def due(self, state: ClusterState, now: Instant) -> list[_Remedy]:
        """Return the commands to propose now: at most one per job."""
        if now < self._poll_at:
            return []
        self._poll_at = Instant(now + POLL_SECONDS) if self._failing else NEVER
        by_job: dict[JobId, list[Assignment]] = {}
        for attempt in sorted(id for failing in self._failing.values() for id in failing):
            job = state.jobs.get(attempt.replica.job)
            if job is not None and job.stopping is None and (replica := job.find_replica(attempt.replica.index)):
                instance = replica.instance(attempt.attempt)
                if instance is not None and instance.withdrawn is None:
                    by_job.setdefault(job.id, []).append(instance)
        commands = (self._next(state, state.jobs[id], instances) for id, instances in by_job.items())
        return [command for command in commands if command is not None]

    def _next(self, state: ClusterState, job: Job, instances: list[Assignment]) -> _Remedy | None:
        may_restart = not self._is_recovering(job)
        # Take turns, so that a replica that fails again and again does not keep the others waiting.
        last = -1 if job.recovering is None else job.recovering
        for instance in sorted(instances, key=lambda instance: instance.replica.index <= last):
            status = self._status(instance)
            if status is None or (status.is_restart_due and not may_restart):
                continue
            why = _reason_to_move(status)
            if why is not None and may_move_after_failures(state, job, instance, status.restarts):
                restarts = status.restarts + 1
                if self._fits_elsewhere(job, instance):
                    return MoveReplica(attempt=instance.id, reason=why, restarts=restarts)
                if _can_escape_foreign_process(state, job, instance):
                    why = Reason(code=why.code, text=f"{why.text} beside a foreign process")
                    return MoveReplica(attempt=instance.id, reason=why, restarts=restarts, keeps_files=True)
            # This comes second, because a move also brings a new directory, and helps if the node is at fault.
            may_be_its_directory = _cannot_start(status) and has_only_failed(job.spec, status)
            trial = next_trial(state, job, instance, is_requested=False) if may_be_its_directory else None
            if trial is not None and (trial.stage == "returned" or job.spec.setup is not None):
                return TryOtherDirectory(attempt=instance.id)
            if status.is_restart_due and instance.restart_permit != status.run:
                return PermitRestart(attempt=instance.id, run=status.run)
        return None

    def _is_recovering(self, job: Job) -> bool:
        """Return whether the replica that a check restarted last is still on its way back."""
        if job.recovering is None or job.recovering >= len(job.replicas):
            return False
        replica = job.replicas[job.recovering]
        if replica.outcome is not None or replica.retired:
            return False
        if replica.assignment is None:
            return bool(replica.others)  # moved a moment ago; one that waits for room blocks no other replica
        instances = [
            instance for instance in replica.instances if instance is replica.assignment or instance.restart_permit
        ]
        return any(self._is_restarting(instance) for instance in instances if instance.withdrawn is None)

    def _is_restarting(self, instance: Assignment) -> bool:
        status = self._status(instance)
        if status is None:
            return True
        if status.state in ("ready", "unready"):
            return status.is_restart_due and instance.restart_permit == status.run
        return status.streaks.failed_starts < MOVE_AFTER_FAILED_STARTS

    def _status(self, instance: Assignment) -> ReplicaStatus | None:
        return self._statuses.get(instance.node, {}).get(instance.id)


def _can_escape_foreign_process(state: ClusterState, job: Job, instance: Assignment) -> bool:
    """Return whether others use one of the instance's GPUs, and its node has room for it on other GPUs."""
    node = state.nodes.get(instance.node)
    if node is None or node.closed:
        return False
    taken = {device.uuid for device in node.capabilities.accelerators if device.foreign_milli == MILLI}
    if not any(share.uuid in taken for share in instance.devices):
        return False
    neighbours = [each for each in state.instances() if each.node == node.id and each.id != instance.id]
    return isinstance(fit(job.spec.requirements, node, left_of(node, neighbours)), Choice)


def _cannot_start(status: ReplicaStatus) -> bool:
    return status.state == "backing_off" and status.streaks.failed_starts >= MOVE_AFTER_FAILED_STARTS


def _reason_to_move(status: ReplicaStatus) -> Reason | None:
    if _cannot_start(status):
        return start_failures(status.streaks.failed_starts)
    if status.is_restart_due and status.streaks.unhealthy >= MOVE_AFTER_CHECK_RESTARTS:
        return UNHEALTHY.reason(f"the health check failed again after {status.streaks.unhealthy} restarts")
    return None
