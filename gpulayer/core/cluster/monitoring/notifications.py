"""Queue notifications in the replicated state, in the entry that causes them, until a leader has delivered them."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.core.cluster import commands as cmd
from gpulayer.core.cluster.applied import Accepted, Applied, event_of, rejected
from gpulayer.core.cluster.jobs.interruptions import is_interruption
from gpulayer.core.cluster.monitoring.troubles import (
    gpu_trouble,
    notified_fault,
    recoveries,
    subject_gone,
    trouble_begun,
)
from gpulayer.model import history
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.nodes.node import SELF_TEST_FAILED, Accelerator
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.state.event import Event
from gpulayer.model.state.notification import (
    DESTINATIONS_MAX,
    KINDS,
    NEEDS_RELEASE,
    PER_KIND_MAX,
    TEST,
    TEXT_MAX,
    TROUBLES_MAX,
    UNSTABLE,
    Notice,
    Outbox,
    Trouble,
)

_ENDS = {"succeeded": "job.succeeded", "cancelled": "job.cancelled"}


class _News(Struct, frozen=True):
    notice: Notice
    named: str | None = None
    """The destination that gets it whatever kinds it has chosen."""
    trouble: Trouble | None = None


def set_destination(state: ClusterState, command: cmd.SetDestination) -> Applied:
    new = command.destination
    destinations = {**state.destinations, new.name: new}
    if len(destinations) > DESTINATIONS_MAX:
        message = f"the cluster has {DESTINATIONS_MAX} destinations, which is the limit"
        return rejected(state, "refused", message, "remove one with gpulayer notification remove")
    for name in new.secrets:
        if name not in state.secrets.get(new.owner, {}):
            hint = f"as {new.owner}, run gpulayer secret set {name}"
            field = "signing_secret" if name == new.signing_secret else "webhook_secret"
            return rejected(state, "not_found", f"{new.owner} has no secret {name}", hint, field=field)
    event = event_of(state, "notification.set", f"destination {new.name} set")
    return Applied(state=replace(state, destinations=destinations), result=Accepted(name=new.name), events=(event,))


def remove_destination(state: ClusterState, command: cmd.RemoveDestination) -> Applied:
    if (name := command.name) not in state.destinations:
        return _missing(state, name)
    if user := min((key for key, each in state.schedules.items() if each.spec.notify == name), default=None):
        return rejected(state, "refused", f"schedule {user} notifies {name}", "change or remove the schedule first")
    after = replace(
        state,
        destinations={key: each for key, each in state.destinations.items() if key != name},
        outboxes={key: each for key, each in state.outboxes.items() if key != name},
    )
    event = event_of(state, "notification.removed", f"destination {name} removed")
    return Applied(state=after, result=Accepted(name=name), events=(event,))


def announce(state: ClusterState, command: cmd.Announce) -> Applied:
    if command.destination and command.destination not in state.destinations:
        return _missing(state, command.destination)
    data = (("destination", command.destination),) if command.destination else ()
    event = event_of(state, command.kind, command.text[:TEXT_MAX], job=command.job, data=data)
    return Applied(state=state, result=Accepted(), events=(event,))


def announce_disk(state: ClusterState, command: cmd.AnnounceDisk) -> Applied:
    if (node := state.nodes.get(command.node)) is None:
        return rejected(state, "not_found", f"there is no node {command.node}")
    event = event_of(state, command.kind, command.text[:TEXT_MAX], node=node.name, data=(("id", node.id),))
    return Applied(state=state, result=Accepted(), events=(event,))


def notices_delivered(state: ClusterState, command: cmd.NoticesDelivered) -> Applied:
    outbox = state.outboxes.get(command.destination)
    if outbox is None or outbox.deliveries != command.deliveries:
        return rejected(state, "refused", f"that delivery to {command.destination} is already recorded")
    rest = replace(
        outbox,
        notices=outbox.notices[command.count :],
        omitted=dict(Counter(outbox.omitted) - Counter(command.omitted)),
        deliveries=outbox.deliveries + 1,
        delivered_at_utc=state.time_utc,
    )
    return Applied(state=replace(state, outboxes={**state.outboxes, command.destination: rest}), result=Accepted())


def with_notices(before: ClusterState, after: ClusterState, events: Sequence[Event]) -> ClusterState:
    """Add the notices of one entry's events to the outboxes of the destinations that want them."""
    outboxes = after.outboxes
    for event in events if after.destinations else ():
        for news in _news(before, after, event):
            trouble = news.trouble if history.announces_recoveries(after) else None
            for name, destination in after.destinations.items():
                if name == news.named or destination.wants(news.notice.kind):
                    outboxes = {**outboxes, name: _with_notice(outboxes.get(name, Outbox()), news.notice, trouble)}
        if any(outbox.troubles for outbox in outboxes.values()):
            outboxes = _with_recoveries(outboxes, after, event)
    return after if outboxes is after.outboxes else replace(after, outboxes=outboxes)


def _with_notice(outbox: Outbox, notice: Notice, trouble: Trouble | None = None) -> Outbox:
    if sum(each.kind == notice.kind for each in outbox.notices) >= PER_KIND_MAX:
        return replace(outbox, omitted={**outbox.omitted, notice.kind: outbox.omitted.get(notice.kind, 0) + 1})
    if trouble is not None and trouble not in outbox.troubles:
        outbox = replace(outbox, troubles=(*outbox.troubles, trouble)[-TROUBLES_MAX:])
    return replace(outbox, notices=(*outbox.notices, notice))


def _with_recoveries(outboxes: Mapping[str, Outbox], state: ClusterState, event: Event) -> Mapping[str, Outbox]:
    """Queue a recovery behind each trouble that the event ends, and forget the troubles that can no longer end."""
    for number, recovery in enumerate(recoveries(state, event)):
        for name in [name for name, outbox in outboxes.items() if recovery.ends in outbox.troubles]:
            notice = _notice_of(state, event, recovery.kind, recovery.text)
            rest = tuple(each for each in outboxes[name].troubles if each != recovery.ends)
            outbox = _with_notice(replace(outboxes[name], troubles=rest), replace(notice, id=f"{notice.id}-r{number}"))
            outboxes = {**outboxes, name: outbox}
    if (gone := subject_gone(event)) is not None:
        for name, outbox in list(outboxes.items()):
            rest = tuple(each for each in outbox.troubles if each.subject != gone)
            if rest != outbox.troubles:
                outboxes = {**outboxes, name: replace(outbox, troubles=rest)}
    return outboxes


def _fault_text(state: ClusterState, gpu: Accelerator) -> str:
    # Outboxes store this text, so an old entry must keep it.
    if gpu.unhealthy.startswith(SELF_TEST_FAILED) and history.names_failed_self_tests(state):
        return f"takes no work, because {gpu.unhealthy}"
    return "is lost" if gpu.fault == "lost" else "has hardware errors"


def _notice_of(state: ClusterState, event: Event, kind: str, text: str) -> Notice:
    id = f"{state.cluster_id[:8]}-{event.epoch}-{event.seq}"
    notice = Notice(id=id, at_utc=event.at_utc, kind=kind, text=text[:TEXT_MAX], node=event.node)
    job = state.jobs.get(JobId(event.job))
    return notice if job is None else replace(notice, job_id=job.id, job=job.name, owner=job.owner)


def _news(before: ClusterState, after: ClusterState, event: Event) -> Iterator[_News]:
    """Yield what an event means to a destination."""
    data = dict(event.data)
    kind = _ENDS.get(data["result"], "job.failed") if event.kind == "job.ended" else event.kind
    if is_interruption(after, event):
        kind = "job.interrupted"
    if kind not in (*KINDS, NEEDS_RELEASE, UNSTABLE, TEST, "node.changed"):
        return
    notice = _notice_of(after, event, kind, event.text)
    trouble = trouble_begun(after, event)
    if kind == "node.changed":
        node = NodeId(data["id"])
        faults = {each.uuid: notified_fault(before, each) for each in before.nodes[node].capabilities.accelerators}
        for number, gpu in enumerate(after.nodes[node].capabilities.accelerators):
            fault = notified_fault(after, gpu)
            if fault and fault != faults.get(gpu.uuid):
                text = f"{gpu.label} on {event.node} {_fault_text(after, gpu)}"
                failed = replace(notice, id=f"{notice.id}-{number}", kind="gpu.failed", text=text)
                yield _News(failed, trouble=gpu_trouble(node, gpu.uuid))
    elif (job := after.jobs.get(JobId(event.job))) is not None:
        is_routine = kind in ("results.expired", "job.interrupted")  # a preemptible sweep has hundreds
        yield _News(notice, None if is_routine else job.spec.notify, trouble)
    elif (schedule := after.schedules.get(data.get("schedule", ""))) is not None:
        yield _News(replace(notice, job=schedule.name, owner=schedule.owner), schedule.spec.notify, trouble)
    elif kind.startswith("results."):  # of uploaded weights, or of a job that the cluster has forgotten
        yield _News(replace(notice, job_id=event.job, owner=data["owner"]))
    elif "person" in data:
        yield _News(replace(notice, owner=data["person"]))
    else:
        yield _News(notice, data.get("destination"), trouble)


def _missing(state: ClusterState, name: str) -> Applied:
    return rejected(state, "not_found", f"there is no destination {name}", "see gpulayer notification list")
