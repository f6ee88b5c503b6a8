"""Warn about the jobs whose GPUs are unused, and stop them at their idle timeout. Pure; runs on the leader.

A GPU without a current reading from its driver counts as used. A job is idle only if all GPUs of all its replicas are,
except that an array's tasks are judged one by one. A new leader warns again before it ends anything.
"""

from collections.abc import Iterator, Mapping

from gpulayer.core.cluster.commands import ReportIdleGpus
from gpulayer.model.ids import AttemptId, NodeId
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.nodes.activity import Activity
from gpulayer.model.scheduling.pool import idle_timeout_seconds
from gpulayer.model.state.cluster import ClusterState, Job

# The warning precedes the end by this long, or by half of a shorter timeout.
NOTICE_SECONDS_MAX = 900.0
# The commands of one round. The next round continues.
COMMANDS_MAX = 100


class IdleGpus:
    def __init__(self) -> None:
        self._warned_at_utc: dict[AttemptId, float] = {}

    def due(self, state: ClusterState, activity: Mapping[NodeId, Activity], now_utc: float) -> list[ReportIdleGpus]:
        """Return the warnings and the stops to propose now."""
        idle_since_utc = {
            (node, gpu.uuid): gpu.idle_since_utc
            for node, each in activity.items()
            for gpu in each.gpus
            if gpu.idle_since_utc is not None
        }
        # A warning is forgotten unless its instances are still idle.
        warned = self._warned_at_utc
        self._warned_at_utc = {}
        commands = list[ReportIdleGpus]()
        for job in state.job_table.active.values() if idle_since_utc else ():
            limit = idle_timeout_seconds(job, state.policy) if job.stopping is None else 0.0
            notice = min(limit / 2, NOTICE_SECONDS_MAX)
            for instances in _groups(job) if limit else ():
                if any(each.awaits_files for each in instances):
                    continue
                idle_seconds = now_utc - _last_use_utc(instances, idle_since_utc, now_utc)
                id = instances[0].id
                if idle_seconds < limit - notice or (id not in warned and len(commands) >= COMMANDS_MAX):
                    continue
                self._warned_at_utc[id] = warned.get(id, now_utc)
                if id not in warned:
                    commands.append(ReportIdleGpus(attempt=id, idle_seconds=idle_seconds, stops_in_seconds=notice))
                elif idle_seconds >= limit and now_utc - warned[id] >= notice:
                    commands.append(ReportIdleGpus(attempt=id, idle_seconds=idle_seconds, stops_in_seconds=0.0))
        return commands[:COMMANDS_MAX]


def _last_use_utc(
    instances: list[Assignment], idle_since_utc: Mapping[tuple[NodeId, str], float], now_utc: float
) -> float:
    """Return when any of the instances' GPUs was last used, but no time before the latest placement."""
    gpus = [(instance.node, gpu.uuid) for instance in instances for gpu in instance.devices]
    used_utc = max((idle_since_utc.get(gpu, now_utc) for gpu in gpus), default=now_utc)
    return max(used_utc, *(instance.placed_at_utc for instance in instances))


def _groups(job: Job) -> Iterator[list[Assignment]]:
    """Yield the instances that are judged together."""
    instances = [
        instance
        for each in job.replicas
        if each.outcome is None
        for instance in each.instances
        if not instance.withdrawn
    ]
    if job.tasks is not None:
        yield from ([instance] for instance in instances)
    elif instances:
        yield instances
