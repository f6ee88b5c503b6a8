"""Which job, replica or node somebody means: by name, by id or by an unambiguous prefix of one; JOB.2 is a replica."""

from __future__ import annotations

import re
from collections.abc import Mapping
from difflib import get_close_matches

from gpulayer.model.cluster import ClusterState, Job, Replica
from gpulayer.model.errors import InvalidRequest, NotFound
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.node import Accelerator, Node

CANDIDATES_SHOWN = 5
# Names that are looked through for near ones, live jobs first: comparing costs some 20 µs each.
NEAR_NAMES_MAX = 500


def resolve_job(state: ClusterState, text: str) -> Job:
    """The name of a live job, then an id, then the name of ended jobs (the newest of them), then a prefix of an id or
    of a live job's name. InvalidRequest names the candidates of an ambiguous prefix, NotFound names that are near."""
    if not text:
        raise InvalidRequest("no job was named", hint="give a name or an id; see `gpulayer job list`")
    live = state.live_job_named(text)
    if live is not None:
        return live
    by_id = state.jobs.get(JobId(text))
    if by_id is not None:
        return by_id
    ended = [job for job in state.jobs.values() if job.name == text]
    if ended:
        return max(ended, key=lambda job: (job.submitted_at_index, job.id))
    begun = [
        job for job in state.jobs.values() if job.id.startswith(text) or (job.is_live and job.name.startswith(text))
    ]
    if len(begun) == 1 and not _is_numbered_otherwise(text, begun[0].name):
        return begun[0]
    if len(begun) > 1:
        raise InvalidRequest(
            f"{text!r} is the beginning of {len(begun)} jobs: {_candidates(begun)}", hint="give more of the name or id"
        )
    raise NotFound(f"there is no job {text!r}", hint=_near(state, text))


def resolve_replica(state: ClusterState, text: str, *, also_past: bool = False) -> tuple[Job, int]:
    """`JOB.2` as the job and the index of its replica; `also_past`: it may have been scaled away."""
    job_text, dot, index_text = text.rpartition(".")
    if not dot or not index_text.isascii() or not index_text.isdecimal() or len(index_text) > 6:
        raise InvalidRequest(f"{text!r} is not a replica", hint="write JOB.N, like web.0")
    job, index = resolve_job(state, job_text), int(index_text)
    check_replica(job, index, also_past=also_past)
    return job, index


def resolve_job_or_replica(state: ClusterState, text: str, *, also_past: bool = False) -> tuple[Job, int | None]:
    """`JOB` or `JOB.2`; neither names nor ids contain a dot."""
    if "." in text:
        return resolve_replica(state, text, also_past=also_past)
    return resolve_job(state, text), None


def check_replica(job: Job, index: int, *, also_past: bool = False) -> None:
    """NotFound where the job has no such replica, or has none any more."""
    if index < len(job.replicas) and (also_past or _is_there(job.replicas[index])):
        return
    there = [replica.index for replica in job.replicas if _is_there(replica)]
    if len(there) == 1:
        shown = f"only replica {there[0]}"
    elif there[-1] - there[0] == len(there) - 1:
        shown = f"replicas {there[0]} to {there[-1]}"
    else:
        more = len(there) - CANDIDATES_SHOWN
        shown = f"replicas {', '.join(map(str, there[:CANDIDATES_SHOWN]))}" + (f" and {more} more" if more > 0 else "")
    gone = " any more: it was scaled away" if index < len(job.replicas) else ""
    raise NotFound(f"job {job.name} has no replica {index}{gone}", hint=f"it has {shown}")


def _is_there(replica: Replica) -> bool:
    """What was scaled away is, as long as something of it is left (job_status.py shows it so long)."""
    return not replica.retired or bool(replica.others)


def resolve_node(names: Mapping[NodeId, str], text: str) -> NodeId:
    """A name, then an id, then a prefix of either. InvalidRequest names the candidates of an ambiguous one, NotFound
    names that are near."""
    if not text:
        raise InvalidRequest("no node was named", hint="give a name or an id; see `gpulayer node list`")
    found = [id for id, name in names.items() if name == text]
    if not found and text in names:
        return NodeId(text)
    found = found or [id for id, name in names.items() if name.startswith(text) or id.startswith(text)]
    if len(found) == 1 and not _is_numbered_otherwise(text, names[found[0]]):
        return found[0]
    if len(found) > 1:
        ordered = sorted(f"{names[id]} ({id})" for id in found)
        more = len(ordered) - CANDIDATES_SHOWN
        shown = ", ".join(ordered[:CANDIDATES_SHOWN]) + (f" and {more} more" if more > 0 else "")
        raise InvalidRequest(f"{text!r} may be {len(found)} nodes: {shown}", hint="give more of the name, or the id")
    near = get_close_matches(text, sorted(set(names.values()))[:NEAR_NAMES_MAX], n=3, cutoff=0.6)
    raise NotFound(
        f"there is no node {text!r}", hint=f"did you mean {' or '.join(near)}?" if near else "see `gpulayer node list`"
    )


def _is_numbered_otherwise(text: str, name: str) -> bool:
    """Whether the text is no shorter way to write the name, but the name of another thing, which may be gone: after
    gpu1 was removed, `node remove gpu1` meant gpu10, and `job cancel train` meant train-2."""
    if not name.startswith(text):
        return False
    rest = name[len(text) :]
    return (text[-1].isdecimal() and rest[:1].isdecimal()) or re.fullmatch(r"-[0-9]+", rest) is not None


def resolve_gpu(node: Node, text: str) -> str:
    """The UUID of one of the node's GPUs, by any name that is shown for it, or the beginning of one, if no other GPU
    there has it. A number is the driver's, as the node says it now: a restart of the host may change it."""
    there = [device for device in node.capabilities.accelerators if device.kind != "cpu"]
    found = [device.uuid for device in there if text in _names(node, device)] or [
        device.uuid for device in there if _begins_so(node, device, text)
    ]
    if len(found) == 1:
        return found[0]
    shown = ", ".join(device.label.removeprefix(f"{node.id}-") for device in there[:CANDIDATES_SHOWN]) or "none"
    hint = f"it has {shown}; `gpulayer node status {node.name}` lists them"
    if found:
        raise NotFound(f"{text!r} may be {len(found)} GPUs of node {node.name}", hint=hint)
    raise NotFound(f"node {node.name} has no GPU {text!r}", hint=hint)


def _names(node: Node, device: Accelerator) -> tuple[str, ...]:
    """Of a declared one the UUID begins with the node's id, which tables leave out."""
    by_number = (str(device.index), f"GPU {device.index}") if device.index is not None and not device.parent else ()
    return device.uuid, device.uuid.removeprefix(f"{node.id}-"), device.label, *by_number


def _begins_so(node: Node, device: Accelerator, text: str) -> bool:
    """A long name is shown as `GPU-8f2a…1e-0b1d`."""
    beginning, _, end = text.partition("…")
    names = (device.uuid, device.uuid.removeprefix(f"{node.id}-"))
    return bool(beginning) and any(name.startswith(beginning) and name.endswith(end) for name in names)


def _candidates(jobs: list[Job]) -> str:
    ordered = sorted(jobs, key=lambda job: (not job.is_live, job.name, job.id))
    shown = ", ".join(f"{job.name} ({job.id})" for job in ordered[:CANDIDATES_SHOWN])
    more = len(ordered) - CANDIDATES_SHOWN
    return f"{shown} and {more} more" if more > 0 else shown


def _near(state: ClusterState, text: str) -> str:
    ordered = sorted(state.jobs.values(), key=lambda job: (not job.is_live, -job.submitted_at_index, job.id))
    names = list(dict.fromkeys(job.name for job in ordered[:NEAR_NAMES_MAX]))
    # A job that has ended is mostly not the one that is meant.
    live = list(dict.fromkeys(job.name for job in ordered[:NEAR_NAMES_MAX] if job.is_live))
    near = get_close_matches(text, live, n=3, cutoff=0.6) or get_close_matches(text, names, n=3, cutoff=0.6)
    return f"did you mean {' or '.join(near)}?" if near else "see `gpulayer job list`"
