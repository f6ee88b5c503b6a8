"""Work that was on a host before it became another team's keeps what it held, and never gets more.

For example, bob's service has one GPU of gpu1 when vision gets that host. `Job.kept_sizes` records one GPU. His update
to two GPUs finds no host. An update of the same size starts its new instance as a guest, and that stops being one when
the old instance is withdrawn. If bob stops the service, the record goes, unless the service is stateful.

Invariant: on another team's host, a service's instances that are neither guests nor withdrawn are within its record.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from gpulayer.core.cluster.instances import with_instance, with_replica
from gpulayer.model import history
from gpulayer.model.ids import NodeId
from gpulayer.model.scheduling import guests
from gpulayer.model.scheduling.kept_size import NOTHING, KeptSize
from gpulayer.model.shared_map import differences
from gpulayer.model.state.cluster import ClusterState, Job


def recorded(before: ClusterState, after: ClusterState) -> ClusterState:
    """Record the sizes on the hosts that have closed to a job's owner since `before`, and mark the guests."""
    changed = []
    for job in after.live_jobs():
        settled = _with_marks(after, _with_sizes(before, after, job))
        if settled is not job:
            changed.append(settled)
    return replace(after, jobs=after.job_table.with_jobs(changed))


def followed(before: ClusterState, after: ClusterState) -> ClusterState:
    """Keep the marks true, whichever command has changed a job."""
    if not (after.team_hosts and history.has_kept_sizes(after)):
        return after
    changed = []
    for old, new in differences(before.job_table.active, after.job_table.active):
        # A task is marked as it is placed, so an array's thousands of entries cost nothing here.
        if old is None or (new is not None and new.spec.kind == "batch" and new.spec is old.spec):
            continue
        job = settled = after.jobs[old.id]
        if job.kept_sizes and not (job.size or job.spec.stateful):
            settled = replace(job, kept_sizes={})
        if (settled := _with_marks(after, settled)) is not job:
            changed.append(settled)
    return replace(after, jobs=after.job_table.with_jobs(changed)) if changed else after


def _with_sizes(before: ClusterState, after: ClusterState, job: Job) -> Job:
    if not (job.kept_hosts or job.kept_sizes):
        return job
    held: dict[str, KeptSize] = {}
    for node, size in () if job.spec.preemptible else _holdings(job):
        if node in after.nodes:
            host = after.nodes[node].name
            held[host] = held.get(host, NOTHING) + size
    sizes = {}
    for host in job.kept_hosts:
        was_closed = guests.is_closed(before, job.owner, host)
        source = job.kept_sizes if was_closed else held
        if host in source:
            sizes[host] = source[host]
    return replace(job, kept_sizes=sizes)


def _holdings(job: Job) -> Iterator[tuple[NodeId, KeptSize]]:
    """A replica that is between two instances holds its last node. A model that is waking holds none."""
    needed = KeptSize.needed_by(job.spec.requirements)
    for replica in job.replicas:
        if running := [each for each in replica.instances if not each.withdrawn]:
            yield from ((each.node, KeptSize.held_by(each)) for each in running)
        elif job.spec.stateful and replica.directory is not None:
            yield replica.directory.node, needed
        elif job.spec.stateful or (job.size and not replica.retired and not guests.may_sleep(job.spec)):
            node = replica.last_node if replica.assignment is None else replica.assignment.node
            if node is not None:
                yield node, needed


def _with_marks(state: ClusterState, job: Job) -> Job:
    """Mark the instances that are guests, and no others. Those that were placed first get what the service keeps."""
    instances = (each for replica in job.replicas for each in replica.instances)
    running = [each for each in instances if not each.withdrawn and each.node in state.nodes]
    running.sort(key=lambda each: (bool(each.guest_of), each.placed_at_utc))
    used: dict[str, KeptSize] = {}
    for instance in running:
        host = state.nodes[instance.node].name
        is_guest = guests.is_closed(state, job.owner, host)
        if is_guest and not job.spec.preemptible:
            total = used.get(host, NOTHING) + KeptSize.held_by(instance)
            # A batch job cannot grow, so it needs no record.
            if job.spec.kind == "batch" or total.is_within(job.kept_sizes.get(host, NOTHING)):
                used[host] = total
                is_guest = False
        team = guests.team_of_host(state, host) if is_guest else ""
        if team != instance.guest_of:
            marked = guests.as_guest_of(team, job, instance)
            job = with_replica(job, with_instance(job.replica(instance.replica.index), marked))
    return job
