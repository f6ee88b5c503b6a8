"""Where a job serves, by the word of any node: from the log where it is, else from the nodes' records.

A node that is alive, or only suspected, verifies its endpoints itself, once a second. Those of a node that is away are
listed while this node reaches them, as not verified. While a newer word of a node is announced and not here yet, which
may be that a replica has moved, its endpoints are tried too.
"""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from functools import partial
from time import perf_counter
from typing import Any
from urllib.parse import quote

import trio
from msgspec import Struct
from starlette.requests import Request
from starlette.responses import Response

from gpulayer.api.http.ndjson import KEEPALIVE, Item, Silence, Stream
from gpulayer.api.http.query import Query
from gpulayer.api.http.request_context import ASKED_BY_PEER, LocalRoute, Moment, Moments, answer, moments_of
from gpulayer.api.http.to_leader import ask_leader
from gpulayer.api.remote.endpoint_probe import Claim
from gpulayer.core.views.gossiped_jobs import known_jobs, resolve_known_job
from gpulayer.core.views.resolve import resolve_job
from gpulayer.model.errors import GpulayerError, NotFound, Unreachable
from gpulayer.model.ids import JobId
from gpulayer.model.node_view import NodeSeen
from gpulayer.model.replica import Endpoint
from gpulayer.wire.api.bodies import Json
from gpulayer.wire.peer.messages import RequestHead

# The daemon looks at its own sockets once a second (P5); twice that is a look that did not happen.
VERIFIED_SECONDS_MAX = 2.0
LEADER_SECONDS_MAX = 2.0
# A changed record is everywhere by then (docs/gossip.md).
GOSSIP_SECONDS_MAX = 2.0
GOSSIP_LOOKS_SECONDS = 0.1
# How often a stream looks again at what changes without a word: a node that is away, a job that no record has.
LOOK_SECONDS = 1.0
# Whoever watches looks for a tenth of the time at most, however often something changes.
PAUSE_PER_LOOK = 9.0


class Listed(Struct, frozen=True, kw_only=True):
    """A ready replica."""

    replica: int
    node: NodeSeen
    endpoint: Endpoint
    ready_since_utc: float | None

    @property
    def claim(self) -> Claim:
        return Claim(node=self.node.id, endpoint=self.endpoint, ready_since_utc=self.ready_since_utc)


async def endpoints(request: Request) -> Response:
    query = Query(request, ("watch",))
    moments = moments_of(request)
    may_ask = ASKED_BY_PEER not in request.scope
    await _wait_for_first_records(moments)
    job = await _resolve(moments.now(), request.path_params["job"], may_ask=may_ask)
    if query.flag("watch"):
        return Stream(request, _watch(moments, job))
    if may_ask:
        await _wait_for_gossip(moments, job)
    return answer(await _documents(moments, moments.now(), job))


async def _watch(moments: Moments, job: JobId) -> AsyncIterator[Sequence[Item]]:
    last: list[tuple[int, str, bool]] | None = None
    silence = Silence()
    while True:
        began = perf_counter()
        moment = moments.now()
        documents = await _documents(moments, moment, job)
        shown = [(each["replica"], each["endpoint"], each["verified"]) for each in documents]
        if shown != last:
            last = shown
            silence.broken()
            yield [Item.of(documents)]
        if await _has_ended(moment, job):
            return
        await trio.sleep(min(LOOK_SECONDS, (perf_counter() - began) * PAUSE_PER_LOOK))
        if await silence.outlasts(partial(moments.node.wait_for_change, moment.version), LOOK_SECONDS):
            yield KEEPALIVE


# --- which job --------------------------------------------------------------------------------------------------------


async def _resolve(moment: Moment, text: str, *, may_ask: bool) -> JobId:
    if moment.node.leads:
        return resolve_job(moment.state, text).id
    known = resolve_known_job(known_jobs(moment.table), text)
    if known is not None:
        return known.id
    # It may wait, be as new as the last second, or have ended.
    try:
        if not may_ask:
            raise Unreachable("a request is passed on once")
        return JobId((await _ask_leader(moment, text))["id"])
    except Unreachable as error:
        if moment.node.leads:  # by the election that was waited for
            return resolve_job(moment.node.state, text).id
        raise Unreachable(
            f"no node here runs a job {text!r}, and whoever leads cannot be asked for it: {error.message}",
            hint="gpulayer node list shows whom this node sees; only the leader knows what waits or has ended, and so "
            "which job a beginning of a name means",
            code="no_leader",
        ) from error


async def _has_ended(moment: Moment, job: JobId) -> bool:
    if moment.node.leads:
        found = moment.state.jobs.get(job)
        return found is None or found.outcome is not None
    if job in known_jobs(moment.table):
        return False
    try:
        return (await _ask_leader(moment, job))["ended_at_utc"] is not None
    except NotFound:
        return True
    except Unreachable:
        return False  # nobody knows


async def _ask_leader(moment: Moment, job: str, below: str = "") -> Any:
    """The JSON of its answer."""
    path = f"/v1/jobs/{quote(job, safe='')}{below}"
    head = RequestHead(method="GET", path=path, query="", headers=(), role="node", body=b"")
    try:
        with trio.fail_after(LEADER_SECONDS_MAX):
            return json.loads(await ask_leader(moment.node, head))
    except trio.TooSlowError:
        raise Unreachable(f"it has not answered for {LEADER_SECONDS_MAX:g}s") from None
    except ValueError:
        raise Unreachable("its answer is not understood here") from None


# --- where it serves --------------------------------------------------------------------------------------------------


async def _wait_for_first_records(moments: Moments) -> None:
    """A daemon that has just started knows its own replicas a moment before those of the others."""
    while perf_counter() < moments.made_at + GOSSIP_SECONDS_MAX:
        if all(seen.is_self or (seen.epoch and not seen.is_stale) for seen in moments.node.table().nodes.values()):
            return
        await trio.sleep(GOSSIP_LOOKS_SECONDS)


async def _wait_for_gossip(moments: Moments, job: JobId) -> None:
    """While the job serves nowhere by this node's table, and somewhere by the leader's, which may have told the asker
    just now that it is ready. What is listed stays this node's word: the leader's may be the older one."""
    with trio.move_on_after(GOSSIP_SECONDS_MAX), suppress(GpulayerError):
        while True:
            moment = moments.now()
            if moment.table.leader in (None, moment.node.node_id) or _listed(moment, job):
                return
            if not await _ask_leader(moment, job, "/endpoints"):
                return
            await trio.sleep(GOSSIP_LOOKS_SECONDS)


async def _documents(moments: Moments, moment: Moment, job: JobId) -> list[Json]:
    listed = _listed(moment, job)
    doubtful = frozenset(seen.id for seen in moment.table.nodes.values() if not seen.is_up_to_date)
    moments.reach.forget_but(doubtful)
    reached = await moments.reach.reached(each.claim for each in listed if each.node.id in doubtful)
    return [_document(moment, each) for each in listed if each.node.id not in doubtful or each.claim in reached]


def _listed(moment: Moment, job: JobId) -> list[Listed]:
    """By replica. What was told to stop is not among them: the log says so, and so does a node that was told."""
    if moment.node.leads:
        found = moment.state.jobs.get(job)
        if found is None:
            return []
        return [
            Listed(replica=view.index, node=seen, endpoint=view.endpoint, ready_since_utc=view.ready_since_utc)
            for view in moment.view(found).replicas
            if view.endpoint is not None and view.node_id is not None
            if (seen := moment.table.nodes.get(view.node_id)) is not None
        ]
    known = known_jobs(moment.table).get(job)
    if known is None:
        return []
    return [
        Listed(replica=index, node=replica.node, endpoint=status.endpoint, ready_since_utc=status.ready_since_utc)
        for index, replica in sorted(known.replicas.items())
        if (status := replica.said.status).state == "ready" and status.endpoint is not None
        if replica.node.state != "left"
    ]


def _document(moment: Moment, listed: Listed) -> Json:
    seen = listed.node
    age = moment.node.verified_seconds_ago() if seen.is_self else seen.age_seconds
    return {
        "endpoint": str(listed.endpoint),
        "replica": listed.replica,
        "node": seen.name,
        "verified": age <= VERIFIED_SECONDS_MAX if seen.is_self else seen.is_verified,
        "age_seconds": round(age, 3),
    }


ROUTES = [LocalRoute("/v1/jobs/{job}/endpoints", endpoints, methods=["GET"])]
