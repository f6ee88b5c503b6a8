"""List the room that is reserved or claimed for waiting jobs. Users see both as "reserved". Pure."""

from collections.abc import Iterable

from msgspec import Struct

from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.jobs.replicas.replica import DeviceShare
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.stored_job import Claim


class ReservedRoom(Struct, frozen=True, kw_only=True):
    """The room on one node that is kept for one replica of a waiting job."""

    job: JobId
    job_name: str
    owner: str = ""
    node: NodeId
    devices: tuple[DeviceShare, ...] = ()


def reserved_rooms(state: ClusterState) -> tuple[ReservedRoom, ...]:
    """Return every reserved room, in the order of the jobs' submission."""
    jobs = sorted(state.job_table.reserving.values(), key=lambda job: job.submitted_at_index)
    return tuple(
        ReservedRoom(job=job.id, job_name=job.name, owner=job.owner, node=room.node, devices=room.devices)
        for job in jobs
        for room in _rooms_of(state, job)
    )


def _rooms_of(state: ClusterState, job: Job) -> Iterable[Claim]:
    if job.stopping is not None:
        return ()
    # The planner ignores a claim on a node that accepts no replicas.
    claims = [each for each in job.claims if each.node in state.nodes and not state.nodes[each.node].shown_marks]
    if claims:
        return claims
    if job.reservation is None or not job.queueing.waiting_replicas():
        return ()
    return [each for each in job.reservation.rooms if each.node in state.nodes]


def rooms_held_by(job: Job, rooms: Iterable[ReservedRoom]) -> list[ReservedRoom]:
    """Return the rooms of other jobs that include a GPU which this job holds."""
    held = {
        (instance.node, share.uuid)
        for replica in job.replicas
        for instance in replica.instances
        for share in instance.devices
    }
    others = (room for room in rooms if room.job != job.id)
    return [room for room in others if any((room.node, share.uuid) in held for share in room.devices)]
