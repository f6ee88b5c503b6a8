"""The JSON form of a waiting job's outlook and of reserved room. It has only what every user may read. Pure."""

from collections.abc import Iterable
from typing import Annotated, TypedDict

from gpulayer.core.views.outlook import advice_for
from gpulayer.model.scheduling.outlook import IN_THE_WAY_MAX, How, Outlook, Start
from gpulayer.model.scheduling.reserved_rooms import ReservedRoom
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.wire.api.schema import Count, Positive, Utc, doc


class OtherJob(TypedDict):
    job: Annotated[str, doc("Its id.")]
    name: str
    owner: str | None


class InTheWayJson(OtherJob):
    replica: Count
    node: str
    how: Annotated[How, doc("How it gives up its room.")]
    gone_by_utc: Annotated[Utc | None, doc("null if it has no time limit, or stays.")]


class OutlookJson(TypedDict):
    position: Annotated[Positive, doc("Its place in the queue.")]
    waiting: Annotated[Positive, doc("The jobs in the queue, including this one.")]
    start: Annotated[Start, doc("never: not before a user stops or changes something.")]
    start_by_utc: Annotated[Utc | None, doc("If `start` is known: the latest time at which it is placed.")]
    text: Annotated[str, doc("Why `start` has this value.")]
    hint: str
    reserved: Annotated[bool, doc("Whether `nodes`, or without any, room in its owner's limits, are kept for it.")]
    reserved_since_utc: Utc | None
    nodes: Annotated[list[str], doc("Where it would run.")]
    in_the_way: Annotated[
        list[InTheWayJson], doc(f"The replicas whose room it needs: the {IN_THE_WAY_MAX} that are gone last.")
    ]
    behind: Annotated[list[OtherJob], doc("The jobs whose reservations keep it from a place.")]


def outlook_to_json(state: ClusterState, job: Job, outlook: Outlook | None) -> OutlookJson | None:
    """Add names to an outlook that was computed from `state`."""
    if outlook is None:
        return None
    advice = advice_for(outlook)
    # A dry run and a service at zero would only get a reservation.
    is_reserved = outlook.is_reserved and job.id in state.jobs and not job.is_idle
    reservation = job.reservation if is_reserved else None
    return {
        "position": outlook.position,
        "waiting": outlook.waiting,
        "start": outlook.start,
        "start_by_utc": outlook.start_by_utc,
        "text": advice.text,
        "hint": advice.hint,
        "reserved": is_reserved,
        "reserved_since_utc": None if reservation is None else reservation.since_utc,
        "nodes": [state.nodes[id].name for id in dict.fromkeys(outlook.nodes)],
        "in_the_way": [
            {
                **other_job(state.jobs[each.job]),
                "replica": each.replica,
                "node": state.nodes[each.node].name,
                "how": each.how,
                "gone_by_utc": each.gone_by_utc,
            }
            for each in outlook.in_the_way
        ],
        "behind": [other_job(state.jobs[id]) for id in outlook.behind],
    }


def other_job(job: Job) -> OtherJob:
    return {"job": job.id, "name": job.name, "owner": job.owner or None}


def job_of_room(room: ReservedRoom) -> OtherJob:
    return {"job": room.job, "name": room.job_name, "owner": room.owner or None}


def jobs_of_rooms(rooms: Iterable[ReservedRoom]) -> list[OtherJob]:
    """Return the jobs for which these rooms are reserved, each once."""
    return list({room.job: job_of_room(room) for room in rooms}.values())
