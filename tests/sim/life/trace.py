"""Describe a breach: what led to it, and who held and waited for what."""

from tests.sim.life import fit
from tests.sim.pool import EPOCH_UTC

# How long before the start of the situation the trace begins, and the most events that it shows.
LEAD_SECONDS = 20.0
EVENTS_MAX = 60
_QUIET = ("replica.released", "job.making_room", "job.preempting")


def summary(breach):
    return f"{breach.property} ({breach.check}) at {breach.at:.0f} s: {breach.job}: {breach.text}"


def trace(world, breach):
    state = breach.state
    lines = [summary(breach), f"  events since {breach.since - LEAD_SECONDS:.0f} s:"]
    events = [(each.at_utc - EPOCH_UTC, each) for each in world.events if each.kind not in _QUIET]
    shown = [f"    {at:7.1f} {each.text}" for at, each in events if breach.since - LEAD_SECONDS <= at <= breach.at]
    half = EVENTS_MAX // 2
    lines += shown if len(shown) <= EVENTS_MAX else [*shown[:half], "    ...", *shown[-half:]]
    for node in state.nodes.values():
        marks = [*node.marks, *(["lost"] if node.lost_at_utc is not None else [])]
        if (host := state.team_hosts.get(node.name)) is not None:
            marks.append(f"of {host.team} ({', '.join(sorted(state.teams[host.team].members))})")
        lines.append(f"  {node.name}, {len(node.capabilities.accelerators)} GPUs {' '.join(marks)}")
        lines += (f"    {_instance(state, copy)}" for copy in state.assignments(node.id))
    lines.append("  jobs:")
    lines += (f"    {_job(job)}" for job in state.live_jobs())
    owners = sorted({job.owner for job in state.live_jobs()})
    lines += (f"  limits of {owner}: {limits}" for owner in owners if (limits := fit.limits(state, owner)))
    return "\n".join(lines)


def _devices(devices):
    return ",".join(each.uuid if each.milli == fit.WHOLE else f"{each.uuid}:{each.milli}" for each in devices) or "-"


def _instance(state, copy):
    words = [f"{state.jobs[copy.replica.job].name}.{copy.replica.index}", _devices(copy.devices)]
    words.append(f"since {copy.placed_at_utc - EPOCH_UTC:.0f}")
    if copy.withdrawn is not None:
        words.append(f"stopping ({copy.withdrawn.code})")
    if copy.guest_of:
        words.append("guest")
    if copy.leaving:
        words.append("leaving")
    if copy.borrowed_from is not None:
        words.append(f"borrowed from {copy.borrowed_from}")
    return " ".join(words)


def _job(job):
    spec, needs = job.spec, job.spec.requirements
    words = [f"{job.name} of {job.owner}, priority {spec.priority}, {needs.gpus_milli / fit.WHOLE:g} GPUs"]
    options = {
        "cpus": needs.cpus_milli // 1000,
        "GiB": needs.memory_mib // 1024,
        "nodes": spec.nodes,
        "node": spec.node,
        "limit": spec.timeout_seconds,
        "preemptible": spec.preemptible,
        "checkpoint": spec.checkpoint,
        "movable": spec.movable,
        "replicas": spec.is_autoscaled and f"{job.size} of {spec.min_replicas}-{spec.max_replicas}",
        "spare": job.scaling.spare,
        "updating": job.rollout is not None,
        "woken": job.scaling.is_waking,
    }
    words += (name if value is True else f"{name} {value}" for name, value in options.items() if value)
    if job.queueing.waiting_replicas():
        words.append(f"WAITS (submitted at {job.submitted_at_utc - EPOCH_UTC:.0f})")
    if job.claims:
        words.append(f"claims {_rooms(job.claims)}")
    if (kept := job.reservation) is not None:
        start_by = "unknown" if kept.start_by_utc is None else f"{kept.start_by_utc - EPOCH_UTC:.0f}"
        words.append(f"reserves {_rooms(kept.rooms)} since {kept.since_utc - EPOCH_UTC:.0f}, start by {start_by}")
    return ", ".join(words)


def _rooms(rooms):
    return "[" + " ".join(f"{room.node.removeprefix('n-')}:{_devices(room.devices)}" for room in rooms) + "]"
