"""The requests about results between the nodes and the leader. api/transfers/retention.py serves them."""

from collections.abc import Collection
from contextlib import suppress

import msgspec
import trio
from msgspec import Struct
from msgspec.structs import replace

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.to_leader import ask_leader
from gpulayer.api.weights.weight_sets import ask
from gpulayer.core.cluster.commands import (
    AnnounceDisk,
    Command,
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
from gpulayer.model.errors import GpulayerError
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.state.cluster import Job
from gpulayer.wire.peer.messages import RequestHead

PATH = "/v1/local/retention"
LEFT_PATH = "/v1/local/retention/left"
FOUND_PATH = "/v1/local/retention/directories"
SIZE_PATH = "/v1/local/retention/size"
JOB_SIZES_PATH = "/v1/local/retention/job-sizes"
EXPIRING_PATH = "/v1/local/retention/expiring"
SPACE_PATH = "/v1/local/retention/space"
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
        standings = (await to_leader(node, query)).standings
        found |= standings.jobs
        expiry_utc = standings.expiry_utc
    return Standings(found, expiry_utc)


async def to_leader(node: NodeFacade, query: Query) -> Answer:
    """Raises GpulayerError."""
    if node.cluster.leads:
        return await answer(node, query)
    headers = (("content-type", "application/octet-stream"),)
    body = msgspec.json.encode(query)
    head = RequestHead(method="POST", path=PATH, query="", headers=headers, role="node", body=body)
    return msgspec.json.decode(await ask_leader(node, head), type=Answer)


async def answer(node: NodeFacade, query: Query) -> Answer:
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
    if holder == node.node_id:
        node.disk.check_left_files(jobs)
    else:
        await ask(node, holder, "POST", LEFT_PATH, bool, list(jobs)[:JOBS_MAX])


async def obstacles_to_keep(node: NodeFacade, job: Job, agent: str | None) -> list[str]:
    """On the leader: ask every node, because the state does not say where all of an array's tasks have run."""
    state = node.cluster.state
    # What her agents keep never stops a person.
    kept = (each for each in kept_jobs(state, job.owner) if agent is not None or each.retention.kept_by_agent is None)
    jobs = list({job.id, *(each.id for each in kept)})
    found = list[str]()

    async def ask_one(id: NodeId, name: str) -> None:
        with suppress(GpulayerError):  # a node that is down must not prevent a keep
            if id == node.node_id:
                sizes = await node.disk.bytes_of_jobs(jobs)
            else:
                sizes = await ask(node, id, "POST", JOB_SIZES_PATH, dict[JobId, int], jobs)
            if figures := excess_of_keep(state, job, id, sizes):
                found.append(f"on {name}, {figures}")

    async with trio.open_nursery() as nursery:
        for each in node.peers.table().nodes.values():
            if each.state == "alive" and each.id in state.nodes:
                nursery.start_soon(ask_one, each.id, each.name)
    return sorted(found)
