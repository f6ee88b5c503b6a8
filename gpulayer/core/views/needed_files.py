"""Answer the question "may these files go?" for everything that deletes or abandons files. Pure.

For example, `report` was submitted with `--after train:out`. Until `report` has ended, `needed_files` returns a Need
for `train`. A retention period then spares the sandboxes of `train`, `job prune` leaves the job listed, and `leave`
says where its files stay.

    cause        the files are
    kept         the results of a job that its owner keeps
    protected    those of a stateful service that has ended within 30 days
    input        named by a live job, with --after JOB:PATH or as a path in its command, variables or --workdir;
                 or yet to be taken over by a stateful service that resumes them
    weights      yet to be stored as the weights of a model
    resume       the checkpoint of an ended job, from which a live job resumes
    checkpoint   the latest checkpoint of a live job
    requeue      those with which a requeued replica starts again
    directory    the latest directory of a live service's replica, or one that an instance starts with
    lost         in the directory of a live service's instance on a lost node
    left         the own files that a live service has left in an earlier directory
    unreported   in an earlier directory of a live service, which its node has not searched yet

Only a node knows which of its sandboxes are being read, and which have no record. core/disk/results.py adds those,
with the causes `transfer` and `unreported`.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence

from gpulayer.core.cluster.checkpoints import checkpoints
from gpulayer.core.cluster.services.left_files import held_directories, lost_directories
from gpulayer.core.disk.needs import Need, Place
from gpulayer.core.results import plan_of
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.jobs.files.directories import resumed_sandbox
from gpulayer.model.jobs.replicas.replica import Saved
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.replicas import Replica

SANDBOX_PATH = re.compile(r"/(j-[a-z0-9]{1,32})\.[0-9*]")

type Needs = Mapping[JobId, Sequence[Need]]


def needed_files(state: ClusterState) -> Needs:
    """Return the jobs whose files must stay, each with the reasons. The files of all other jobs may go."""
    found = defaultdict[JobId, list[Need]](list)
    for job in state.jobs.values():
        if job.results.is_kept:
            found[job.id].append(Need("kept", job.name))
        if job.results.is_protected:
            found[job.id].append(Need("protected", job.name))

    # A thousand jobs may have one input. The first of them stands for all.
    sources: dict[tuple[JobId, str], Need] = {}
    for job in state.live_jobs():
        for id, cause in _sources_of(state, job):
            sources.setdefault((id, cause), Need(cause, job.name))
        for id, need in _sandboxes_needed_by(state, job):
            found[id].append(need)
        for need in _directories_needed_by(job) if job.spec.kind == "service" else ():
            found[job.id].append(need)

    runs = earlier_runs(state, {id for id, _ in sources})
    for (id, _), need in sources.items():
        for each in (id, *runs.get(id, ())):
            found[each].append(need)
    return dict(found)


def nodes_with(job: Job, need: Need) -> set[NodeId]:
    """Return the nodes that are known to have these files."""
    if need.places is not None:
        return {each.node for each in need.places}
    return _last_nodes(job)


def has_ended_on_former_node(job: Job, members: Container[NodeId]) -> bool:
    return not job.is_live and any(node not in members for node in _last_nodes(job))


def results_on(state: ClusterState, node: NodeId) -> list[Job]:
    """Return the ended jobs that may have left files on a node: those that are kept first, and then the newest."""
    ended = (job for job in state.jobs.values() if not job.is_live and not job.retention.is_empty)
    found = [job for job in ended if node in _last_nodes(job)]
    found.sort(key=lambda job: (job.results.is_kept or job.results.is_protected, job.ended_at_utc or 0), reverse=True)
    return found


def _last_nodes(job: Job) -> set[NodeId]:
    recorded = (*job.replicas, *(job.tasks.records if job.tasks else ()))
    nodes = {each.last_node for each in recorded if each.last_node is not None}
    return nodes | job.tasks.earlier_nodes if job.tasks else nodes


def needed_on(state: ClusterState, node: NodeId) -> Iterator[tuple[Job, Need]]:
    """Yield the needed files that a node is known to have. Each Need has only that node's places."""
    for id, needs in needed_files(state).items():
        for need in needs if id in state.jobs else ():
            if node in nodes_with(state.jobs[id], need):
                yield state.jobs[id], need.on_node(node)


def earlier_runs(state: ClusterState, jobs: Iterable[JobId]) -> dict[JobId, list[JobId]]:
    """Return the earlier runs that complete the results of each array among `jobs`."""
    arrays = [state.jobs[id] for id in jobs if id in state.jobs and state.jobs[id].tasks is not None]
    if not arrays:
        return {}
    # A plan searches all jobs, and most arrays have run only once.
    namesakes = Counter(job.name for job in state.jobs.values())
    rerun = (job for job in arrays if namesakes[job.name] > 1)
    return {job.id: [run.job for run in plan_of(state, job).runs if run.job != job.id] for job in rerun}


def paths_of(job: Job) -> str:
    """Return the text in which a job may name a path that it depends on."""
    texts = [job.spec.workdir or ""]
    if job.is_live:
        texts += job.spec.argv
        texts += [value for _, value in job.spec.env]
    return "\n".join(texts)


def _sources_of(state: ClusterState, job: Job) -> Iterator[tuple[JobId, str]]:
    """Yield the jobs of which a live job may read any sandbox, each with the cause."""
    for id in job.pending.sources if job.pending else ():
        yield id, "weights"
    for each in job.spec.inputs:
        yield JobId(each.job), "input"
    for replica in job.replicas if job.has_loaded_files else ():
        if replica.next_start is not None and (sandbox := resumed_sandbox(replica.next_start.load)):
            yield sandbox.replica.job, "input"
    for id in map(JobId, SANDBOX_PATH.findall(paths_of(job))):
        # A job of the role user cannot read another owner's sandbox, and must not keep it on the disk by naming it.
        is_own = id in state.jobs and state.jobs[id].owner == job.owner
        if is_own or job.spec.requirements.user is None:
            yield id, "input"


def _sandboxes_needed_by(state: ClusterState, job: Job) -> Iterator[tuple[JobId, Need]]:
    saves = [(replica.index, each) for replica in job.replicas for each in checkpoints.needed(job, replica)]
    if own := _places_of(saves, writer=None):
        yield job.id, Need("checkpoint", job.name, own)

    # The whole chain stays listed, because a job that never saved passes on the checkpoint that it was given.
    heir: Job | None = job
    while heir is not None and heir.resumes is not None:
        yield heir.resumes, Need("resume", job.name, _places_of(saves, writer=heir.resumes))
        heir = state.jobs.get(heir.resumes)

    requeued = [(each.index, saved) for each in job.replicas if (saved := _requeued_from(job, each)) is not None]
    if requeued:
        yield job.id, Need("requeue", job.name, _places_of(requeued, writer=None))


def _directories_needed_by(job: Job) -> Iterator[Need]:
    places = defaultdict[str, list[Place]](list)
    for replica in job.replicas:
        for cause, directories in (("directory", held_directories), ("lost", lost_directories)):
            for each in directories(job, replica).values():
                if job.spec.may_own_files or job.spec_of(each.revision).may_own_files:
                    places[cause].append(Place(each.node, replica.index, each.attempt))
        for files in replica.left:
            if files.is_needed:
                cause = "left" if files.state == "kept" else "unreported"
                places[cause].append(Place(files.node, replica.index, files.attempt))
    return (Need(cause, job.name, tuple(each)) for cause, each in places.items())


def _places_of(saves: Iterable[tuple[int, Saved]], writer: JobId | None) -> tuple[Place, ...]:
    """Return the sandboxes among the saves. A save with a serial number is a spare copy."""
    in_sandboxes = ((index, each) for index, each in saves if each.job == writer and not each.serial)
    return tuple(sorted(Place(each.node, index, each.attempt) for index, each in in_sandboxes))


def _requeued_from(job: Job, replica: Replica) -> Saved | None:
    saved = replica.requeued_from
    if saved is None or job.spec.kind == "batch":
        return saved
    # Only a service's very next attempt starts with those files (core/cluster/jobs/requeues.py).
    return saved if saved.attempt == replica.attempts else None
