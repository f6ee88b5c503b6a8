"""Answer "when does this job run?" with the plan itself, so that the answer cannot differ from what happens."""

from collections.abc import Iterable

from msgspec.structs import replace

from gpulayer.core.placement.draft import Draft
from gpulayer.core.placement.explaining.permanence import permanent_obstacles
from gpulayer.core.placement.fitting.fit import Choice, fit, left_of, without_weights
from gpulayer.core.placement.room.finder import Finder
from gpulayer.core.placement.room.needs import Need, Urgency
from gpulayer.core.placement.room.places import Place, start_by_utc
from gpulayer.core.placement.room.releases import UNKNOWN, Release, Releases
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.jobs.requirements import Requirements
from gpulayer.model.nodes.node import Node
from gpulayer.model.scheduling.autoscaling import Autoscaling, Decision
from gpulayer.model.scheduling.outlook import IN_THE_WAY_MAX, InTheWay, Outlook
from gpulayer.model.state.cluster import Job


def as_woken(job: Job, at_utc: float) -> Job:
    """Return a service at zero as the next request would leave it."""
    first = (replace(each, retired=False, outcome=None) for each in job.replicas[: job.spec.ranks])
    decision = Decision(was=0, replicas=1, cause="request")
    return replace(
        job,
        spec=replace(job.spec, replicas=1),
        replicas=(*first, *job.replicas[job.spec.ranks :]),
        is_idle=False,
        autoscaling=replace(job.autoscaling or Autoscaling(), decision=decision, decided_at_utc=at_utc),
    )


def outlook_of(draft: Draft, job: Job, position: int, waiting: int) -> Outlook:
    """Return the outlook of a waiting job, from a draft that has given every job its turn."""
    site = draft.site
    unknown = Outlook(position=position, waiting=waiting, start="unknown")
    if placed := [each.node for each in draft.placements if each.job == job.id]:
        return replace(unknown, start="now", nodes=tuple(placed[: job.at_once]))
    need = draft.need_of(job)
    if job.id in draft.rooms.promises.places or site.claims.of(job):
        return _of_reserved(draft, need, draft.rooms.finder(need).releases, unknown)
    if (staying := permanent_obstacles(site.index, job)) is not None:
        return replace(unknown, start="never", in_the_way=_staying(staying))
    return _of_unreserved(draft, need, unknown)


def _of_unreserved(draft: Draft, need: Need, unknown: Outlook) -> Outlook:
    """The job has no place yet. The one that it would have, if no other job were waiting, says who is in the way."""
    site = draft.site
    job = need.job
    if need.urgency is Urgency.DORMANT:
        need = need._replace(urgency=Urgency.ORDINARY)
    finder = draft.rooms.finder(need)
    place = _soonest(finder)
    if place is None and job.spec.requirements.weights:
        place = _soonest(finder.without_weights())  # they are on their way
    if place is not None:
        behind = _reserved_ahead(draft, need, set(_nodes(place)))
        return replace(unknown, nodes=_nodes(place), in_the_way=_going(draft, job, place.releases), behind=behind)
    nodes = set(site.open_nodes(need))
    behind = _reserved_ahead(draft, need, nodes)
    needs = without_weights(job.spec).requirements
    able = (node for node in sorted(nodes) if _fits_if_empty(needs, site.index.state.nodes[node]))
    staying = (each for node in able for each in site.index.held_on(node) if not finder.releases.of(each))
    # An instance without GPUs is not in the way of a job that only needs GPUs.
    competing = (each for each in staying if each.devices or not needs.gpus_milli or needs.exclusive)
    return replace(unknown, in_the_way=_staying(sorted(competing, key=lambda each: each.id)), behind=behind)


def _soonest(finder: Finder) -> Place | None:
    return finder.later(may_queue=False) or finder.later(may_queue=False, respects_reservations=False)


def _fits_if_empty(needs: Requirements, node: Node) -> bool:
    return isinstance(fit(needs, node, left_of(node)), Choice)


def _reserved_ahead(draft: Draft, need: Need, nodes: set[NodeId]) -> tuple[JobId, ...]:
    """Return the jobs whose reservations keep this one from `nodes`, or from its owner's share."""
    site = draft.site
    job = need.job
    is_over_limit = bool(site.owners.excess(job, need.ranks))
    # A reservation is also in the way if it is all that keeps the job from a node now.
    with_room = {node for node in site.reservations.by_node if site.index.offer(job.spec.requirements, node)}
    wanted = nodes | with_room.intersection(site.open_nodes(need))
    ahead = []
    for each in site.reservations.by_job.values():
        if not each.binds(job) or each.job.spec.priority < job.spec.priority:
            continue
        takes_a_node = not wanted.isdisjoint(each.rooms)
        takes_the_share = is_over_limit and each.job.owner == job.owner
        if takes_a_node or takes_the_share:
            ahead.append(each.job.id)
    return tuple(ahead)


def _of_reserved(draft: Draft, need: Need, releases: Releases, unknown: Outlook) -> Outlook:
    """Return the outlook of a job that has a reserved place, or else claims."""
    job = need.job
    place = draft.rooms.promises.places.get(job.id)
    if place is not None:
        nodes = _nodes(place)
        going = place.releases
    else:
        rooms = draft.site.claims.of(job)[: need.ranks]
        nodes = tuple(room.node for room in rooms)
        going = [release for room in rooms for each in room.awaited for release in releases.of(each)[:1]]
        if not going:  # its room is free, but a replica also waits for its predecessor to leave the node
            old = (each for replica in job.replicas for each in replica.others if each.withdrawn and each.node in nodes)
            going = [release for each in old for release in releases.of(each)[:1]]
    behind = tuple(each.job.id for each in going if each.is_queued)
    in_the_way = _going(draft, job, _running_in_the_way(draft, going, behind))
    found = replace(unknown, is_reserved=True, nodes=nodes, in_the_way=in_the_way, behind=behind)
    if place is None and not going:
        return found  # its claimed room is free, so something else holds it up
    if any(draft.lending.borrows(job, node) for node in nodes):
        return found  # a member may still take the room
    at_utc = _expected_start_utc(draft, job, going)
    if at_utc == UNKNOWN:
        return found
    return replace(found, start="known", start_by_utc=at_utc)


def _running_in_the_way(draft: Draft, going: Iterable[Release], behind: Iterable[JobId]) -> list[Release]:
    """Return the releases of running work that a job waits for, itself or through the jobs that it is `behind`."""
    planned = draft.site.reservations.by_job
    awaited = {each.id: each for each in going}
    for id in behind:
        if id in planned:
            awaited.update((each.id, each) for each in planned[id].place.releases)
    return [each for each in awaited.values() if not each.is_queued]


def _expected_start_utc(draft: Draft, job: Job, going: list[Release]) -> float:
    """Return the promised start unless it has passed, or else the time by which `going` are gone. May be UNKNOWN."""
    now_utc = draft.site.view.at_utc
    reservation = draft.rooms.promises.of(job)
    if reservation is not None:
        if reservation.start_by_utc is None:
            return UNKNOWN
        if reservation.start_by_utc > now_utc:
            return reservation.start_by_utc
    return start_by_utc(going, job.id, now_utc)


def _nodes(place: Place) -> tuple[NodeId, ...]:
    return tuple(spot.node for spot in place.spots)


def _going(draft: Draft, job: Job, releases: Iterable[Release]) -> tuple[InTheWay, ...]:
    now_utc = draft.site.view.at_utc
    timed = sorted(((start_by_utc([each], job.id, now_utc), each) for each in releases), key=lambda each: -each[0])
    return tuple(
        InTheWay(
            job=release.job.id,
            replica=release.instances[0].replica.index,
            node=release.instances[0].node,
            how="moves" if release.instances[0].makes_room_for else release.how,
            gone_by_utc=None if at_utc == UNKNOWN else at_utc,
        )
        for at_utc, release in timed[:IN_THE_WAY_MAX]
    )


def _staying(instances: list[Assignment]) -> tuple[InTheWay, ...]:
    return tuple(
        InTheWay(job=each.replica.job, replica=each.replica.index, node=each.node, how="stays")
        for each in instances[:IN_THE_WAY_MAX]
    )
