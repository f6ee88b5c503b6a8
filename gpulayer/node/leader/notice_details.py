"""Look up the link and the last output of notices, just before they are delivered.

The cluster does not know who reads a destination. So a notice has only what every user may read in the event feed,
unless its job names that destination with --notify. Output never enters the replicated state.
"""

from collections.abc import Callable, Sequence
from functools import partial
from urllib.parse import quote

import trio
from msgspec.structs import replace

from gpulayer.api.access.sign_in import origin_of_api
from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.request_context import ClusterView, ViewFactory
from gpulayer.core.replica.start_errors import next_step, with_errors
from gpulayer.core.views.masking import Masker
from gpulayer.model.errors import GpulayerError
from gpulayer.model.ids import AttemptId, JobId, NodeId, ReplicaId
from gpulayer.model.jobs.secret import Sealed, looks_secret
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.notification import OUTPUT_CHARS_MAX, OUTPUT_LINES_MAX, Details, Notice

# For all notices of a request together. Output that takes longer is left out.
OUTPUT_SECONDS_MAX = 2.0
# A released instance is searched for among the newest attempts of this many replicas.
REPLICAS_SEARCHED_MAX = 32
_KINDS_WITH_OUTPUT = ("job.failed", "job.succeeded", "job.crash_looping", "job.rolled_back", "job.silent")


class NoticeDetails:
    def __init__(self, node: NodeFacade, unseal: Callable[[ClusterState, str, Sealed], str]) -> None:
        """`unseal` decrypts a version of the secret with a name, or raises GpulayerError."""
        self._unseal = unseal
        self._views = ViewFactory(node)

    async def of(self, destination: str, notices: Sequence[Notice]) -> dict[str, Details]:
        """Return the details by the id of the notice."""
        current = self._views.now()
        found = {each.id: Details() for each in notices}

        async def fetch(notice: Notice, job: Job) -> None:
            output = await self._output(current, job, notice.kind)
            hint = "" if notice.kind == "job.succeeded" else next_step(output, is_model=bool(job.spec.models))
            found[notice.id] = Details(output=output, hint=hint)

        with trio.move_on_after(OUTPUT_SECONDS_MAX):
            async with trio.open_nursery() as nursery:
                for notice in notices:
                    job = current.state.jobs.get(JobId(notice.job_id))
                    has_consent = job is not None and job.spec.notify == destination
                    if job is not None and has_consent and notice.kind in _KINDS_WITH_OUTPUT:
                        nursery.start_soon(fetch, notice, job)
        origin = _origin_of_page(current)
        return {each.id: replace(found[each.id], url=origin + _path_of(each) if origin else "") for each in notices}

    async def _output(self, current: ClusterView, job: Job, kind: str) -> tuple[str, ...]:
        values = self._secret_values(current.state, job)
        if values is None:
            return ()
        if kind == "job.rolled_back":
            found = await _rolled_back_instance(current, job)
        elif kind == "job.crash_looping" and current.view(job).crash_loop is None:
            found = await _moved_instance(current, job) or _instance(current, job)
        else:
            found = _instance(current, job)
        if found is None:
            return ()
        attempt, node = found
        details = await current.owners.details({attempt: (node, 0)})  # run 0 stands for all runs
        output = details[attempt].lines
        lines = output[-OUTPUT_LINES_MAX:] if kind == "job.succeeded" else with_errors(output, OUTPUT_LINES_MAX)
        return await trio.to_thread.run_sync(partial(_masked, lines, values), abandon_on_cancel=True)

    def _secret_values(self, state: ClusterState, job: Job) -> list[str] | None:
        """Return the secrets that the job was given, or None if one is no longer known and so cannot be masked."""
        specs = (job.spec, *(past.spec for past in job.past))
        values = {value for spec in specs for name, value in dict(spec.env).items() if looks_secret(name)}
        revisions = (job.revision, *(past.number for past in job.past))
        pins = {(job.revisions.owner_of(each), pin) for each in revisions for pin in job.spec_of(each).secret_pins}
        for owner, (name, index) in pins:
            secret = state.secrets.get(owner, {}).get(name)
            version = None if secret is None else secret.version_at(index)
            if version is None:
                return None
            try:
                values.add(self._unseal(state, name, version.value))
            except GpulayerError:
                return None
        return list(values)


def _masked(lines: Sequence[str], values: Sequence[str]) -> tuple[str, ...]:
    masker = Masker(values)
    return tuple(masker.masked(line, OUTPUT_CHARS_MAX) for line in lines)


def _instance(current: ClusterView, job: Job) -> tuple[AttemptId, NodeId] | None:
    """Return the instance that best explains the job's state: one in trouble, or else the first."""
    placed = [(each, each.node_id) for each in current.view(job).replicas if each.attempt and each.node_id]
    if not placed:
        return None
    looping = [(each, node) for each, node in placed if each.crash_loop is not None]
    # The other ranks of a gang end with the same reason, but the scheduler has stopped them.
    crashed = [(each, node) for each, node in placed if _has_failed(job, each.index)]
    by_itself = [(each, node) for each, node in crashed if each.last_exit and each.last_exit.ended_by == "itself"]
    replica, node = (looping or by_itself or crashed or placed)[0]
    return AttemptId(ReplicaId(job.id, replica.index), replica.attempt), node


def _has_failed(job: Job, index: int) -> bool:
    outcome = job.replica(index).outcome
    return outcome is not None and outcome.result == "failed"


async def _moved_instance(current: ClusterView, job: Job) -> tuple[AttemptId, NodeId] | None:
    """The failed start that makes a crash loop also moves the replica, whose new instance has not failed yet."""
    moved = [replica for replica in job.replicas if replica.failed_nodes(current.state.time_utc)]
    attempts = [
        AttemptId(ReplicaId(job.id, replica.index), replica.attempts - 1 if replica.assignment else replica.attempts)
        for replica in moved[:REPLICAS_SEARCHED_MAX]
    ]
    return await _first_with_log(current, attempts, job.revision) if attempts else None


async def _rolled_back_instance(current: ClusterView, job: Job) -> tuple[AttemptId, NodeId] | None:
    failed = max((past.number for past in job.past if past.failed is not None), default=None)
    attempts = [
        AttemptId(ReplicaId(job.id, replica.index), number)
        for replica in job.replicas[:REPLICAS_SEARCHED_MAX]
        for number in (replica.attempts, replica.attempts - 1)  # the old revision may have been started again
        if number > 0
    ]
    return None if failed is None else await _first_with_log(current, attempts, failed)


async def _first_with_log(
    current: ClusterView, attempts: Sequence[AttemptId], revision: int
) -> tuple[AttemptId, NodeId] | None:
    """The state does not record where a released instance ran, so every node is asked."""
    alive = [each.id for each in current.table.nodes.values() if each.state == "alive"]
    kept, _ = await current.owners.kept(dict.fromkeys(alive, attempts))
    for attempt in attempts:
        if attempt in kept and kept[attempt].revision == revision:
            return attempt, kept[attempt].node
    return None


def _origin_of_page(current: ClusterView) -> str:
    """Return the page's address that an admin has set, or else this node's. Empty if it has no API port."""
    settings = current.state.sign_in
    if settings is not None and settings.urls:
        return settings.urls[0]
    facts = current.table.nodes[current.node.node_id].facts
    return origin_of_api(facts.api) if facts is not None and facts.api else ""


def _path_of(notice: Notice) -> str:
    if notice.job_id:
        return f"/ui/jobs/{quote(notice.job_id, safe='')}"
    if notice.node:
        return f"/ui/nodes/{quote(notice.node, safe='')}"
    return "/ui"
