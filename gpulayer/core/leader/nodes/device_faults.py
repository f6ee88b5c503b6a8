"""Decide when instances must leave a failed GPU. Pure; runs on the leader.

Works from the devices in the replicated state, and ignores brief faults. core/cluster/nodes/eviction.py applies the
result.
"""

from gpulayer.core.cluster.commands import DeviceFailed
from gpulayer.model.ids import NodeId
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.nodes.node import Accelerator
from gpulayer.model.reasons.gpus import device_lost
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.units import NEVER, Duration, Instant

# Long enough for a driver reload or a GPU reset.
GRACE_SECONDS = Duration(10.0)
POLL_SECONDS = Duration(1.0)


class DeviceFaults:
    """Tracks the failed GPUs, and when this leader learned of each."""

    def __init__(self) -> None:
        self._since: dict[NodeId, dict[str, Instant]] = {}
        self._check: Instant = NEVER

    @property
    def deadline(self) -> Instant:
        return self._check

    def follow(self, before: ClusterState, after: ClusterState, now: Instant) -> None:
        """Process a newer state."""
        if after.nodes is before.nodes:
            return
        for node_id, node in after.nodes.items():
            if before.nodes.get(node_id) is not node:
                known = self._since.pop(node_id, {})
                failed = [device.uuid for device in node.capabilities.accelerators if device.fault]
                if failed:
                    self._since[node_id] = {uuid: known.get(uuid, now) for uuid in failed}
                if failed or known or node_id not in before.nodes:
                    self._check = min(self._check, now)
        for node_id in self._since.keys() - after.nodes.keys():
            del self._since[node_id]

    def due(self, state: ClusterState, now: Instant) -> list[DeviceFailed]:
        """Return the commands to propose now. They are repeated until they commit."""
        if now < self._check:
            return []
        found = []
        for job in state.job_table.active.values():
            if job.stopping is not None or not job.spec.requirements.may_get_gpus:
                continue
            for replica in job.replicas:
                for instance in replica.instances:
                    if replica.outcome is None and instance.withdrawn is None and instance.node in state.nodes:
                        reason = self._reason_to_leave(job, instance, state, now)
                        if (reason is None) != (instance.device_fault is None):
                            found.append(
                                DeviceFailed(job=job.id, replica=replica.index, attempt=instance.attempt, reason=reason)
                            )
        self._check = Instant(now + POLL_SECONDS) if found or self._since else NEVER
        return sorted(found, key=lambda each: (each.job, each.replica, each.attempt))

    def _reason_to_leave(self, job: Job, instance: Assignment, state: ClusterState, now: Instant) -> Reason | None:
        failed = self._since.get(instance.node)
        if not failed or job.spec.on_gpu_fault == "keep":
            return None
        held = {share.uuid for share in instance.devices}
        for device in state.nodes[instance.node].capabilities.accelerators:
            is_due = device.uuid in held and failed.get(device.uuid, NEVER) + GRACE_SECONDS <= now
            if is_due and _cannot_stay(job, device):
                name = state.nodes[instance.node].name
                return device_lost(device.label, node=name, fault=device.unhealthy)
        return None


def _cannot_stay(job: Job, device: Accelerator) -> bool:
    """Return whether a fault evicts the job. A batch would lose its progress, so it leaves only a lost GPU."""
    return device.fault == "lost" or job.spec.kind == "service"
