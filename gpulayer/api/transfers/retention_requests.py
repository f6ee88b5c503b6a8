"""The calls about results between the nodes and the leader."""

from collections.abc import Collection

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.peer_calls import nodes_that_are, peer_call
from gpulayer.core.cluster.commands import (
    AnnounceDisk,
    Command,
    NoteDirectories,
    NoteEmptyJobs,
    NoteLeftFiles,
    ReleaseLeftFiles,
    RemoveResults,
)
from gpulayer.core.cluster.jobs.retention import excess_of_keep, kept_jobs
from gpulayer.core.disk.needs import Need
from gpulayer.core.disk.results import Standing, Standings
from gpulayer.core.leader.jobs.forgetting import asks_if_empty
from gpulayer.core.views.needed_files import needed_files
from gpulayer.core.views.standings import standing_of
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.state.cluster import Job

# Keeps a request far below the size limit of a body.
JOBS_MAX = 10_000


class Query(Struct, frozen=True, kw_only=True):
    """A node's request to the leader."""

    jobs: tuple[JobId, ...] = ()
    removal: RemoveResults | None = None
    empty: NoteEmptyJobs | None = None
    announcement: AnnounceDisk | None = None
    left: NoteLeftFiles | None = None
    left_release: ReleaseLeftFiles | None = None
    node: NodeId | None = None
    """The node that asks about `jobs`."""

    @property
    def command(self) -> Command | None:
        return self.removal or self.left_release or self.empty or self.announcement or self.left


class Answer(Struct, frozen=True, kw_only=True):
    standings: Standings = Standings()
    is_recorded: bool = False


class DirectoriesQuery(Struct, frozen=True, kw_only=True):
    """The request of a restored cluster's leader to a member (node/leader/restore_watch.py)."""

    jobs: frozenset[JobId]
    used_since_utc: float | None = None
    """If set, the node also reports the directories that any other service has used since then."""


async def standings_of(node: NodeFacade, jobs: Collection[JobId]) -> Standings:
    """Raises GpulayerError."""
    found: dict[JobId, Standing] = {}
    ordered = list(jobs)
    expiry_utc = 0.0
    for start in range(0, len(ordered), JOBS_MAX):
        query = Query(jobs=tuple(ordered[start : start + JOBS_MAX]), node=node.node_id)
        standings = (await retention.on_leader(node, query)).standings
        found |= standings.jobs
        expiry_utc = standings.expiry_utc
    return Standings(found, expiry_utc)


@peer_call("retention", is_for_leader=True)
async def retention(node: NodeFacade, query: Query) -> Answer:
    """Describe the jobs of a node's sandboxes, or record that the node removes or releases results."""
    if (command := query.command) is not None:
        await node.cluster.propose(command)
        return Answer(is_recorded=True)
    await node.cluster.read()
    state = node.cluster.state
    listed = (state.jobs[id] for id in query.jobs[:JOBS_MAX] if id in state.jobs)
    needed = needed_files(state)
    standings = {}
    for job in listed:
        standing = standing_of(state, job, needed.get(job.id, ()), query.node)
        standings[job.id] = replace(standing, asks_if_empty=asks_if_empty(state, job))
    for id in query.jobs[:JOBS_MAX]:
        if id not in state.jobs and state.restore is not None and state.restore.protects(query.node, id):
            standings[id] = Standing(needs=(Need("restore"),))
    return Answer(standings=Standings(standings, state.expiry_utc))


async def remind_of_left_files(node: NodeFacade, holder: NodeId, jobs: Collection[JobId]) -> None:
    """On the leader: have a node compare these jobs' earlier directories with their records. Raises GpulayerError."""
    await _check_left_files.on(node, holder, list(jobs)[:JOBS_MAX])


@peer_call("retention/left")
async def _check_left_files(node: NodeFacade, jobs: list[JobId]) -> bool:
    node.disk.check_left_files(jobs)
    return True


@peer_call("retention/directories")
async def service_directories(node: NodeFacade, query: DirectoriesQuery) -> NoteDirectories:
    return await node.disk.service_directories(query.jobs, query.used_since_utc)


@peer_call("retention/job-sizes")
async def job_sizes(node: NodeFacade, jobs: list[JobId]) -> dict[JobId, int]:
    return await node.disk.bytes_of_jobs(jobs)


async def obstacles_to_keep(node: NodeFacade, job: Job, agent: str | None) -> list[str]:
    """On the leader: ask every node, because the state does not say where all of an array's tasks have run."""
    state = node.cluster.state
    # What her agents keep never stops a person.
    kept = (each for each in kept_jobs(state, job.owner) if agent is not None or each.retention.kept_by_agent is None)
    jobs = list({job.id, *(each.id for each in kept)})
    members = (id for id in nodes_that_are(node, "alive") if id in state.nodes)
    # A node that is down must not prevent a keep.
    sizes = (await job_sizes.on_each(node, dict.fromkeys(members, jobs))).found
    excess = {state.nodes[id].name: excess_of_keep(state, job, id, sizes[id]) for id in sizes}
    return sorted(f"on {name}, {figures}" for name, figures in excess.items() if figures)
