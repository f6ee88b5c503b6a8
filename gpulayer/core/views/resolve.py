"""Resolve a name, id or unambiguous prefix to a job, replica (`JOB.2`), node or GPU.

The API uses this for the names that users type. A name is not unique: several owners may have a job `train`, and ended
jobs keep their names. The *asker* is the person or agent who sends the request, and the asker's jobs come first
(model/access/principal.py). For example, `train` means Alice's own job to Alice, even if it has ended and Bob's still
runs. A job is *live* until it has ended. Its *number* is a Slurm-style id, and `41_3` is task 3 of the array 41.

`dependencies_of_rerun` is here because a rerun also finds jobs by name: it waits for the latest run of each dependency.
"""

import re
from collections.abc import Container, Iterable, Mapping, Sequence
from difflib import get_close_matches

from msgspec.structs import replace

from gpulayer.model.access.owners import USER_PATTERN
from gpulayer.model.access.principal import ANYBODY, Precedence, Principal
from gpulayer.model.errors import InvalidRequest, NotFound, Refused
from gpulayer.model.ids import JobId, NodeId, name_from_host
from gpulayer.model.jobs.building import derived_name
from gpulayer.model.jobs.names.job_numbers import TASK_NUMBER, find_number, parse_number
from gpulayer.model.nodes.node import Accelerator, Node
from gpulayer.model.serving.plan_record import record_in
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.replicas import Replica

CANDIDATES_SHOWN = 5
# Limit on the names searched for suggestions, live jobs first. Each comparison costs about 20 µs.
NEAR_NAMES_MAX = 500


def resolve_job(state: ClusterState, text: str, asker: Principal = ANYBODY) -> Job:
    """Return the job that `text` names when `asker` uses it.

    Tries an id, a name or a number, then a prefix of an id or of a live job's name, and then the name of a model from
    `serve`. At each step the owner's jobs come first, even ended ones. Raises InvalidRequest for an ambiguous prefix or
    a task, and NotFound with suggestions.
    """
    if not text:
        raise InvalidRequest("no job specified", hint="give a job name or id; see `gpulayer job list`")
    if (by_number := resolve_number(state, text, asker)) is not None:
        job, index = by_number
        if index is not None:
            message = f"{text} is task {index} of the array {job.name}, and a whole job is needed here"
            hint = f"the array is {job.number}; gpulayer job stop {job.number}_{index} cancels only that task"
            raise InvalidRequest(message, hint=hint, code=TASK_NUMBER)
        return job
    found = state.jobs.get(JobId(text)) or (own_named(state, text, asker) if asker.owner else None)
    if found is None and state.live_job_named(text) is None:
        check_sole_owner(state, text)
    if (found := found or newest_named(state, text)) is not None:
        return found
    begun = _beginning_with(state, text, asker)
    if len(begun) == 1 and not _is_numbered_sibling(text, begun[0].name):
        return begun[0]
    # A handler names no owner, and must find only what the check of its caller's rights has found.
    if asker.owner and (serving := job_of_model(state, text, asker)) is not None:
        return serving
    if len(begun) > 1:
        raise InvalidRequest(
            f"{text!r} matches {len(begun)} jobs: {_candidates(begun)}", hint="give a longer prefix, or the id"
        )
    raise NotFound(f"job {text!r} not found", hint=_hint_with_similar_names(state, text))


def closest_to(asker: Principal, jobs: Iterable[Job]) -> list[Job]:
    """Return those of the jobs that `asker` has submitted, or else those with the same owner, or else all."""
    if not asker.owner:
        return list(jobs)
    ranked = [(asker.precedence_of(job.principal), job) for job in jobs]
    highest = max((precedence for precedence, _ in ranked), default=None)
    return [job for precedence, job in ranked if precedence == highest]


def _beginning_with(state: ClusterState, prefix: str, asker: Principal) -> list[Job]:
    matches = (
        job for job in state.jobs.values() if job.id.startswith(prefix) or (job.is_live and job.name.startswith(prefix))
    )
    return closest_to(asker, matches)


def job_of_model(state: ClusterState, model: str, asker: Principal) -> Job | None:
    """Return the job for which `serve` has printed this name: the asker's before others, and a live or newer one."""
    serving = (job for job in state.jobs.values() if model in job.spec.models and _planned_model(job) == model)
    jobs = closest_to(asker, serving)
    if len({job.owner for job in jobs}) != 1:
        return None
    return max(jobs, key=lambda job: (job.is_live, job.submitted_at_utc))


def _planned_model(job: Job) -> str | None:
    record = record_in(dict(job.spec.env))
    return None if record is None else record.model


def resolve_number(state: ClusterState, text: str, asker: Principal = ANYBODY) -> tuple[Job, int | None] | None:
    """Return the job, and the task if any, that NUMBER or NUMBER_I names. A name of only digits takes precedence."""
    if (parsed := parse_number(text)) is None or (found := find_number(state, *parsed)) is None:
        return None
    if newest_named(state, text) is None and not state.live_jobs_named(text):
        return found
    # Another owner's job takes no number away from one's own job.
    is_own = bool(asker.owner) and asker.precedence_of(found[0].principal) is not Precedence.OTHER_OWNER
    return found if is_own and own_named(state, text, asker) is None else None


def check_sole_owner(state: ClusterState, name: str) -> None:
    """Raise InvalidRequest if several live jobs have this name."""
    if len(named := state.live_jobs_named(name)) > 1:
        raise _several_owners(name, named)


def check_is_no_guess(state: ClusterState, text: str, job: Job, asker: Principal) -> None:
    """Raise InvalidRequest if `text` has found an ended job only because it is the newest of several other people's.

    That is good enough for a status, which shows the owner, but not for a change or an input.
    """
    if job.name == text and (clash := name_clash(state, job, asker)) is not None:
        raise clash


def check_is_newest(state: ClusterState, text: str, job: Job, also_named: Container[str] = ()) -> None:
    """Raise InvalidRequest if a later job has had to take a number, as fit-2 does while fit is live.

    Whoever repeats the same two commands means that one. A command that also names it knows about both.
    """
    if text != job.name or derived_name(job.spec.argv, job.spec.image) != text:
        return
    for other in state.jobs.values():
        is_later = other.submitted_at_index > job.submitted_at_index and other.principal == job.principal
        if not is_later or not re.fullmatch(rf"{re.escape(text)}-[0-9]+", other.name) or other.name in also_named:
            continue
        has_met = job.ended_at_utc is None or other.submitted_at_utc <= job.ended_at_utc
        if has_met and derived_name(other.spec.argv, other.spec.image) == text:
            message = f"{text} may mean the job {job.id}, or the newer {other.name}, which has the same program"
            raise InvalidRequest(message, hint=f"write {other.name} or {job.id}; --name keeps such jobs apart")


def name_clash(state: ClusterState, job: Job, asker: Principal) -> InvalidRequest | None:
    """Return an error if the job is another owner's and has ended, and several people have a job of its name."""
    if job.is_live or asker.precedence_of(job.principal) is not Precedence.OTHER_OWNER:
        return None
    named = sorted(
        (each for each in state.jobs.values() if each.name == job.name), key=lambda each: each.submitted_at_index
    )
    # A token without a user is its own owner, so a script that has got a new token is not a second person.
    newest = {each.owner: each for each in named if USER_PATTERN.fullmatch(each.owner)}
    return _several_owners(job.name, list(newest.values())) if len(newest) > 1 else None


def _several_owners(name: str, jobs: Sequence[Job]) -> InvalidRequest:
    shown = ", ".join(f"{job.id} of {job.owner}" for job in jobs[:CANDIDATES_SHOWN])
    return InvalidRequest(f"{len(jobs)} owners have a job named {name}: {shown}", hint="give the id")


def own_named(state: ClusterState, name: str, asker: Principal) -> Job | None:
    """Return the newest job with this name and the asker's owner. The asker's own comes first, even an ended one."""
    for job in state.live_jobs_named(name):
        if asker.is_same(job.principal):
            return job
    named = (job for job in state.jobs.values() if job.name == name and job.owner == asker.owner)
    return max(named, key=lambda job: (asker.precedence_of(job.principal), *_recency(job)), default=None)


def newest_named(state: ClusterState, name: str) -> Job | None:
    """Return the newest job with this name, of any owner. A live job is the newest."""
    if (live := state.live_job_named(name)) is not None:
        return live
    named = (job for job in state.jobs.values() if job.name == name)
    return max(named, key=lambda job: (job.submitted_at_index, job.id), default=None)


def _recency(job: Job) -> tuple[bool, int, str]:
    return job.is_live, job.submitted_at_index, job.id


def dependencies_of_rerun(state: ClusterState, job: Job, ids: tuple[str, ...], owner: str) -> tuple[str, ...]:
    """Return the ids that a rerun of `job` for `owner` waits for: the latest run of each dependency in `ids`.

    A later job with a dependency's name is a run of it only if it has the same owner and agent. A dependency that
    succeeded and has since been removed is left out. Raises NotFound if another one was removed, and `owner` has no
    such job.
    """
    awaited = dict(job.awaited)
    found = set()
    for id in map(JobId, ids):
        first = state.jobs.get(id)
        if first is not None and first.name == job.name:  # the newest job of that name may be `job` itself
            found.add(_latest_rerun(state, first).id)
        elif first is not None:
            found.add(_latest_run(state, first, owner).id)
        elif id in awaited:
            if (latest := _newest_of(state, awaited[id], job.principal, owner)) is None:
                raise NotFound(f"after: job {awaited[id]} has been removed", hint="submit it again", field="after")
            found.add(latest.id)
    return tuple(sorted(found))


def _newest_of(state: ClusterState, name: str, submitter: Principal, later_owner: str) -> Job | None:
    """`later_owner` is the owner of the reruns. It differs from the submitter only for a job without an owner."""
    later = replace(submitter, owner=later_owner)
    named = (job for job in state.jobs.values() if job.name == name)
    runs = (job for job in named if submitter.is_same(job.principal) or later.is_same(job.principal))
    return max(runs, key=_recency, default=None)


def _latest_run(state: ClusterState, first: Job, owner: str) -> Job:
    namesake = _newest_of(state, first.name, first.principal, first.owner or owner) or first
    if first.agent is None:
        return namesake
    # The person may have rerun their agent's job.
    return max(namesake, _latest_rerun(state, first), key=lambda job: job.submitted_at_index)


def _latest_rerun(state: ClusterState, job: Job) -> Job:
    reruns = (each for each in state.jobs.values() if each.first_run == (job.first_run or job.id))
    return max(reruns, key=lambda each: each.submitted_at_index, default=job)


def resolve_replica(
    state: ClusterState, text: str, asker: Principal = ANYBODY, *, also_past: bool = False
) -> tuple[Job, int]:
    """Return the job and replica index for `JOB.2`. `also_past` includes replicas removed by a scale-down."""
    job_text, dot, index_text = text.rpartition(".")
    if not dot or not index_text.isascii() or not index_text.isdecimal() or len(index_text) > 6:
        raise InvalidRequest(f"{text!r} is not a replica name", hint="use JOB.N, such as web.0")
    job = resolve_job(state, job_text, asker)
    index = int(index_text)
    check_replica(job, index, also_past=also_past)
    return job, index


def resolve_job_or_replica(state: ClusterState, text: str, *, also_past: bool = False) -> tuple[Job, int | None]:
    """Resolve `JOB` or `JOB.2`. Job names and ids contain no dots."""
    if "." in text:
        return resolve_replica(state, text, also_past=also_past)
    if (found := resolve_number(state, text)) is not None and found[1] is not None:
        check_replica(found[0], found[1])
        return found
    return resolve_job(state, text), None


def check_replica(job: Job, index: int, *, also_past: bool = False) -> None:
    """Raise NotFound unless the job has this replica."""
    if job.tasks is not None:
        if job.find_replica(index) is not None:
            return
        is_rerun = index < (job.spec.completions or 0)
        hint = "this rerun has only some tasks; gpulayer job list --all shows the id of the earlier job"
        last = f"the job has tasks 0 to {(job.spec.completions or 0) - 1}"
        raise NotFound(f"job {job.name} has no task {index}", hint=hint if is_rerun else last)
    if index < len(job.replicas) and (also_past or _is_shown(job.replicas[index])):
        return
    there = [replica.index for replica in job.replicas if _is_shown(replica)]
    if not there:
        shown = "no replicas"
    elif len(there) == 1:
        shown = f"only replica {there[0]}"
    elif there[-1] - there[0] == len(there) - 1:
        shown = f"replicas {there[0]} to {there[-1]}"
    else:
        more = len(there) - CANDIDATES_SHOWN
        shown = f"replicas {', '.join(map(str, there[:CANDIDATES_SHOWN]))}" + (f" and {more} more" if more > 0 else "")
    gone = " (removed by a scale-down)" if index < len(job.replicas) else ""
    raise NotFound(f"job {job.name} has no replica {index}{gone}", hint=f"the job has {shown}")


def _is_shown(replica: Replica) -> bool:
    """Return whether job_status.py shows the replica: a scaled-down one is shown while it has an instance left."""
    return not replica.retired or bool(replica.others)


def resolve_node(names: Mapping[NodeId, str], text: str) -> NodeId:
    """Return the node with this name, id, prefix or host name. Raises InvalidRequest if ambiguous, or NotFound."""
    if not text:
        raise InvalidRequest("no node specified", hint="give a node name or id; see `gpulayer node list`")
    if text in names and text not in names.values():
        return NodeId(text)
    found = _nodes_called(names, text)
    if len(found) == 1 and not _is_numbered_sibling(text, names[found[0]]):
        return found[0]
    if len(found) > 1:
        ordered = sorted(f"{names[id]} ({id})" for id in found)
        more = len(ordered) - CANDIDATES_SHOWN
        shown = ", ".join(ordered[:CANDIDATES_SHOWN]) + (f" and {more} more" if more > 0 else "")
        raise InvalidRequest(f"{text!r} matches {len(found)} nodes: {shown}", hint="give a longer prefix, or the id")
    near = get_close_matches(text, sorted(set(names.values()))[:NEAR_NAMES_MAX], n=3, cutoff=0.6)
    raise NotFound(
        f"node {text!r} not found", hint=f"did you mean {' or '.join(near)}?" if near else "see `gpulayer node list`"
    )


def _nodes_called(names: Mapping[NodeId, str], text: str) -> list[NodeId]:
    """Return the nodes with this name, or else with this prefix, or else of this host."""
    if exact := [id for id, name in names.items() if name == text]:
        return exact
    if abbreviated := [id for id, name in names.items() if name.startswith(text) or id.startswith(text)]:
        return abbreviated
    is_address = re.fullmatch(r"[0-9.]+", text)
    if is_address or (host := name_from_host(text)) not in names.values():
        return []
    # Hosts whose names differ only in the domain get numbered node names, so the match would be a guess.
    return [id for id, name in names.items() if re.fullmatch(rf"{host}(-[0-9]+)?", name)]


def _is_numbered_sibling(text: str, name: str) -> bool:
    """Return whether `text` is probably a numbered sibling of `name` rather than an abbreviation.

    After gpu1 is removed, `node remove gpu1` must not match gpu10. Likewise, `job cancel train` must not match train-2.
    """
    if not name.startswith(text):
        return False
    rest = name[len(text) :]
    return (text[-1].isdecimal() and rest[:1].isdecimal()) or re.fullmatch(r"-[0-9]+", rest) is not None


def resolve_gpu(node: Node, text: str) -> str:
    """Return the UUID of a GPU by displayed name, unique prefix or current driver index."""
    there = [device for device in node.capabilities.accelerators if device.kind != "cpu"]
    found = [device.uuid for device in there if text in _names(node, device)] or [
        device.uuid for device in there if _is_abbreviation(node, device, text)
    ]
    if len(found) == 1:
        return found[0]
    shown = ", ".join(device.label.removeprefix(f"{node.id}-") for device in there[:CANDIDATES_SHOWN]) or "none"
    hint = f"the node has {shown}; see `gpulayer node status {node.name}`"
    if found:
        raise NotFound(f"{text!r} matches {len(found)} GPUs on node {node.name}", hint=hint)
    raise NotFound(f"node {node.name} has no GPU {text!r}", hint=hint)


def _names(node: Node, device: Accelerator) -> tuple[str, ...]:
    """Return a GPU's names. The UUID of a declared GPU starts with the node id, which tables omit."""
    by_number = (str(device.index), f"GPU {device.index}") if device.index is not None and not device.parent else ()
    return device.uuid, device.uuid.removeprefix(f"{node.id}-"), device.label, *by_number


def _is_abbreviation(node: Node, device: Accelerator, text: str) -> bool:
    """Match a prefix, or a name that a table abbreviated as `GPU-8f2a…1e-0b1d`."""
    beginning, _, end = text.partition("…")
    names = (device.uuid, device.uuid.removeprefix(f"{node.id}-"))
    return bool(beginning) and any(name.startswith(beginning) and name.endswith(end) for name in names)


def _candidates(jobs: list[Job]) -> str:
    ordered = sorted(jobs, key=lambda job: (not job.is_live, job.name, job.id))
    shown = ", ".join(f"{job.name} ({job.id})" for job in ordered[:CANDIDATES_SHOWN])
    more = len(ordered) - CANDIDATES_SHOWN
    return f"{shown} and {more} more" if more > 0 else shown


def _hint_with_similar_names(state: ClusterState, text: str) -> str:
    ordered = sorted(state.jobs.values(), key=lambda job: (not job.is_live, -job.submitted_at_index, job.id))
    names = list(dict.fromkeys(job.name for job in ordered[:NEAR_NAMES_MAX]))
    # Prefer live jobs as suggestions.
    live = list(dict.fromkeys(job.name for job in ordered[:NEAR_NAMES_MAX] if job.is_live))
    near = get_close_matches(text, live, n=3, cutoff=0.6) or get_close_matches(text, names, n=3, cutoff=0.6)
    return f"did you mean {' or '.join(near)}?" if near else "see `gpulayer job list`"


def require_whole_spec(job: Job) -> None:
    if job.is_shortened:
        message = f"the cluster no longer has the whole command and the variables of {job.name}, which were very large"
        raise Refused(message, hint="its logs and files are unchanged; to run it again, submit it as a new job")
