"""Decide which trouble an event begins, ends or makes irrelevant, so that a recovery can follow a notification.

An outbox remembers the troubles that its destination was told of. A recovery goes to those destinations alone.
"""

from collections.abc import Iterator

from msgspec import Struct

from gpulayer.model import history
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.jobs.schedule import Schedule
from gpulayer.model.nodes.node import SELF_TEST_FAILED, Accelerator, Fault
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.event import Event
from gpulayer.model.state.notification import Trouble

BACKUP_TROUBLE = Trouble(kind="backup.failed")


class Recovery(Struct, frozen=True, kw_only=True):
    ends: Trouble
    kind: str
    text: str


def crash_loop_of(job: str) -> Trouble:
    return Trouble(kind="job.crash_looping", subject=job)


def standstill_of(job: str) -> Trouble:
    return Trouble(kind="job.stalled", subject=job)


def low_disk_of(node: str) -> Trouble:
    return Trouble(kind="node.disk_low", subject=node)


def notified_fault(state: ClusterState, gpu: Accelerator) -> Fault:
    """Return the GPU's fault for notifications, to which a failed driver check counts too."""
    if gpu.unhealthy.startswith(SELF_TEST_FAILED) and history.notifies_failed_self_tests(state):
        return gpu.fault or "errors"
    return gpu.fault


def gpu_trouble(node: str, uuid: str) -> Trouble:
    return Trouble(kind="gpu.failed", subject=f"{node}/{uuid}")


def is_announced(state: ClusterState, trouble: Trouble) -> bool:
    """Return whether any destination awaits the recovery from a trouble."""
    return any(trouble in outbox.troubles for outbox in state.outboxes.values())


def trouble_begun(state: ClusterState, event: Event) -> Trouble | None:
    """Return the trouble that an event reports, if a recovery can follow. GPUs have `gpu_trouble`."""
    data = dict(event.data)
    match event.kind:
        case "job.crash_looping":
            return crash_loop_of(event.job)
        case "job.stalled":
            return standstill_of(event.job)
        case "node.lost" if "id" in data:
            return Trouble(kind="node.lost", subject=data["id"])
        case "node.disk_low":
            return low_disk_of(data["id"])
        case "backup.failed":
            return BACKUP_TROUBLE
        case "schedule.skipped" if "schedule" in data:
            return Trouble(kind="schedule.skipped", subject=data["schedule"])
        case "job.ended" if data["result"] in ("failed", "lost"):
            schedule = schedule_of(state, state.jobs.get(JobId(event.job)))
            return None if schedule is None else Trouble(kind="job.failed", subject=schedule.key)
    return None


def recoveries(state: ClusterState, event: Event) -> Iterator[Recovery]:
    """Yield what works after an event, whether or not it was broken before."""
    data = dict(event.data)
    job = state.jobs.get(JobId(event.job))
    match event.kind:
        case "job.recovered":
            yield Recovery(ends=crash_loop_of(event.job), kind=event.kind, text=event.text)
        case "job.resumed":
            yield Recovery(ends=standstill_of(event.job), kind="job.recovered", text=event.text)
        case "backup.recovered":
            yield Recovery(ends=BACKUP_TROUBLE, kind=event.kind, text=event.text)
        case "node.returned":
            yield Recovery(ends=Trouble(kind="node.lost", subject=data["id"]), kind=event.kind, text=event.text)
        case "node.disk_recovered":
            yield Recovery(ends=low_disk_of(data["id"]), kind=event.kind, text=event.text)
        case "node.changed":
            for gpu in state.nodes[NodeId(data["id"])].capabilities.accelerators:
                if not notified_fault(state, gpu):
                    text = f"{gpu.label} on {event.node} works again"
                    yield Recovery(ends=gpu_trouble(data["id"], gpu.uuid), kind="gpu.recovered", text=text)
        case "job.submitted":
            if (schedule := schedule_of(state, job)) is not None:
                yield _recovery_of_schedule(schedule, "schedule.skipped", "runs again")
        case "job.ended" if job is not None and data["result"] == "succeeded":
            text = f"{job.name} has succeeded after its crash loop"
            yield Recovery(ends=crash_loop_of(job.id), kind="job.recovered", text=text)
            if (schedule := schedule_of(state, job)) is not None:
                yield _recovery_of_schedule(schedule, "job.failed", "has succeeded again")
            # Last, because a notice's id has its position here, which an old entry must keep.
            yield Recovery(ends=standstill_of(job.id), kind="job.recovered", text=f"{job.name} has succeeded")


def subject_gone(event: Event) -> str | None:
    """Return the job or the schedule that can no longer recover after an event."""
    if event.kind == "job.ended":
        return event.job
    if event.kind == "schedule.removed":
        return dict(event.data)["schedule"]
    return None


def _recovery_of_schedule(schedule: Schedule, after: str, how: str) -> Recovery:
    text = f"schedule {schedule.name} of {schedule.owner} {how}"
    return Recovery(ends=Trouble(kind=after, subject=schedule.key), kind="schedule.recovered", text=text)


def schedule_of(state: ClusterState, job: Job | None) -> Schedule | None:
    """Return the schedule whose latest run is this job."""
    if job is None:
        return None
    schedule = state.schedules.get(f"{job.owner}/{job.spec.name}")
    return schedule if schedule is not None and schedule.last_job == job.id else None
