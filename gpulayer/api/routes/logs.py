"""GET /v1/jobs/JOB/logs: what the replicas wrote, merged by time, and followed while the job lives.

Also where nobody leads: of jobs that this node knows by its copy of the log, or by what the nodes tell.
"""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import TypeVar

import trio
from msgspec import Struct
from msgspec.structs import replace
from starlette.requests import Request
from starlette.responses import Response

from gpulayer.api.http.backend import NodeFacade
from gpulayer.api.http.ndjson import KEEPALIVE, Item, Silence, Stream, last_event_id
from gpulayer.api.http.query import Query
from gpulayer.api.http.request_context import KnownRoute, moments_of, node_of
from gpulayer.api.logs.fetch import Fetching
from gpulayer.api.logs.interleave import PASSED, REPLICAS_MAX, Copy, Merge, Places, Wanted, parse_offset
from gpulayer.api.logs.remote import RemoteLog
from gpulayer.api.remote.replica_owner import Owners
from gpulayer.core.views.gossiped_jobs import as_agreed, known_jobs
from gpulayer.core.views.resolve import check_replica, resolve_job_or_replica
from gpulayer.model.cluster import ClusterState, Job, Replica
from gpulayer.model.errors import InvalidRequest, NotFound
from gpulayer.model.ids import AttemptId, JobId, NodeId, ReplicaId
from gpulayer.model.job import REPLICAS_MAX as JOB_REPLICAS_MAX
from gpulayer.model.replica import ReplicaStatus
from gpulayer.wire.api.bodies import Json

# How often the files are looked at: soon after a line, less often the longer it is quiet.
POLL_SECONDS_LEAST, POLL_SECONDS_MOST = 0.1, 0.5
# The view of a busy node changes hundreds of times a second; the files are not looked at that often.
PAUSE_SECONDS, PAUSE_SECONDS_PER_REPLICA = 0.02, 0.001
TAIL_MAX = 1_000_000
# Further back than a replica is re-placed by default, nothing is looked for.
ATTEMPTS_KEPT = 20
NODES_ASKED_MAX = 64

T = TypeVar("T")

# Readers share few threads, so that a disk that hangs takes these and no others. Python runs one at a time anyway, and
# the event loop waits for its turn among them: with four, 100 readers of long logs held up all else twice as long.
_threads = trio.CapacityLimiter(2)


class _Asked(Struct, frozen=True, kw_only=True):
    job: JobId
    replicas: tuple[int, ...]
    previous: bool
    run: int | None
    since_utc: float | None
    tail: int | None
    follow: bool
    after: Places
    is_all: bool = False
    running: Mapping[tuple[int, int], int] = {}
    """With `previous`: the number of the run that is on, by replica and attempt; it is left out."""

    def is_wanted(self, line: Json) -> bool:
        running = self.running.get((line["replica"], line["attempt"]))
        return running is None or line["run"] < running


async def logs(request: Request) -> Response:
    node = node_of(request)
    query = Query(request, ("replica", "previous", "run", "since", "tail", "follow", "after"))
    job, index = resolve_job_or_replica(_state(node), request.path_params["job"], also_past=True)
    asked = _asked(request, query, job, index)
    # The table changes in the trio thread: one that is read elsewhere has to be a copy.
    statuses = dict(node.statuses())
    if asked.previous:
        asked = replace(asked, running=_running(job, asked.replicas, statuses))
    owners = moments_of(request).owners
    first = await _first(node, owners, job, asked)
    reached = {index: job.replicas[index].attempts for index in asked.replicas}
    return Stream(request, _lines(node, owners, asked, first, reached))


def _state(node: NodeFacade) -> ClusterState:
    return node.state if node.has_log else as_agreed(known_jobs(node.table()))


def _asked(request: Request, query: Query, job: Job, index: int | None) -> _Asked:
    named = query.count("replica", most=JOB_REPLICAS_MAX - 1)
    if named is not None and index is not None and named != index:
        raise InvalidRequest(f"replica: {named} and {job.name}.{index} name two replicas", hint="leave out one of them")
    if named is not None:
        check_replica(job, named, also_past=True)
    chosen = named if named is not None else index
    replicas = tuple(replica.index for replica in job.wanted) if chosen is None else (chosen,)
    if len(replicas) > REPLICAS_MAX:
        raise InvalidRequest(
            f"{job.name} has {len(replicas)} replicas, logs of at most {REPLICAS_MAX} are merged",
            hint=f"ask for one of them: gpulayer job logs {job.name} --replica 0 (over HTTP: replica=0)",
        )
    previous, run = query.flag("previous"), query.count("run", least=1, most=2**31)
    if previous and run is not None:
        raise InvalidRequest("previous and run exclude each other", hint="leave out one of them")
    after = query.text("after")
    last_seen = parse_offset(last_event_id(request))
    return _Asked(
        job=job.id,
        replicas=replicas,
        previous=previous,
        run=run,
        since_utc=query.number("since"),
        tail=query.count("tail", most=TAIL_MAX),
        # A run that is over has no more to say.
        follow=query.flag("follow") and not previous,
        after=last_seen if after is None else parse_offset(after),
        is_all=chosen is None,
    )


def _running(
    job: Job, replicas: Sequence[int], statuses: Mapping[AttemptId, ReplicaStatus]
) -> dict[tuple[int, int], int]:
    """The number of the run that is on, or just begins, of each attempt that has one."""
    found: dict[tuple[int, int], int] = {}
    for index in replicas:
        replica = job.replicas[index]
        for attempt in {replica.current_attempt, *(copy.attempt for copy in replica.copies)}:
            status = statuses.get(AttemptId(ReplicaId(job.id, index), attempt))
            if status is not None and (status.pid is not None or status.state in ("starting", "ready", "unready")):
                found[index, attempt] = status.run
    return found


def _on(replica: Replica) -> set[int]:
    """The attempts that run, several while it is updated or moved; or the last one."""
    return {replica.current_attempt, *(copy.attempt for copy in replica.copies)} - {0}


def _numbers(replica: Replica, asked: _Asked) -> set[int]:
    """The attempts that are asked for, whether anything is kept of them or not."""
    newest = replica.attempts
    every = {*range(max(1, newest - ATTEMPTS_KEPT), newest + 1), *_on(replica)} - {0}
    known = {attempt: at for (index, attempt), at in asked.after.items() if index == replica.index}
    if known and max(known) <= newest:
        begun = {attempt for attempt, at in known.items() if attempt and at != PASSED}
        return begun if asked.run is not None else begun | {each for each in every if each > max(known)}
    if asked.previous:
        return {each for each in every if asked.running.get((replica.index, each), 2) > 1}
    return every if asked.run is None and asked.tail is None else _on(replica)


async def _first(node: NodeFacade, owners: Owners, job: Job, asked: _Asked) -> list[Wanted]:
    """Where to begin, the oldest first."""
    found = await _find(
        node, owners, job, asked, {index: _numbers(job.replicas[index], asked) for index in asked.replicas}
    )
    if asked.previous and not found:
        raise NotFound(
            f"no run of {job.name} has ended yet, or none whose output a node that answers still has",
            hint="leave out --previous to see the one that is on",
        )
    if asked.previous and asked.tail is not None:
        return list({wanted.replica: wanted for wanted in found}.values())
    return found


async def _find(
    node: NodeFacade, owners: Owners, job: Job, asked: _Asked, numbers: Mapping[int, Iterable[int]]
) -> list[Wanted]:
    """Those of these attempts, by replica, that are on or whose logs are kept; and where."""
    where: dict[AttemptId, NodeId] = {}
    others: list[AttemptId] = []
    for index, attempts in numbers.items():
        replica = job.replicas[index]
        for attempt in sorted(attempts):
            each, copy = AttemptId(ReplicaId(job.id, index), attempt), replica.copy(attempt)
            if copy is not None:
                where[each] = copy.node
            elif attempt == replica.current_attempt:
                where[each] = replica.last_node or node.node_id
            else:
                others.append(each)
    wanted: dict[NodeId, list[AttemptId]] = {}
    for each, owner in where.items():
        wanted.setdefault(owner, []).append(each)
    if others:
        # Where an earlier attempt was is not in the log any more: everybody is asked.
        seen = [each.id for each in node.table().nodes.values() if each.state in ("alive", "suspect")]
        for owner in {node.node_id, *sorted(seen)[:NODES_ASKED_MAX]}:
            wanted.setdefault(owner, []).extend(others)
    kept = await owners.kept(wanted)
    found = []
    # Who reads one that is on, and whose node does not answer, is told so in its place.
    for each in kept if asked.previous else {**where, **kept}:
        copy = job.replicas[each.replica.index].copy(each.attempt)
        owner = where[each] if each in where else kept[each].node
        revision = copy.revision if copy is not None else kept[each].revision if each in kept else None
        found.append(
            Wanted(
                replica=each.replica.index,
                attempt=each.attempt,
                where=node.log_dir(each) if owner == node.node_id else RemoteLog(each, owner),
                run=asked.run,
                revision=revision,
                has_ended=copy is None,
            )
        )
    return sorted(found, key=lambda wanted: wanted.copy)


class _Reader:
    """The merge, with what lies on other nodes brought in before it is read."""

    def __init__(self, node: NodeFacade, owners: Owners, asked: _Asked) -> None:
        self.merge = Merge(since_utc=asked.since_utc, places=asked.after)
        self.fetching = Fetching(node, owners)
        self._is_wanted = asked.is_wanted

    async def add(self, wanted: Wanted, *, tail: int | None = None) -> None:
        await _in_thread(partial(self.merge.add, wanted, tail=tail))

    async def add_in_turn(self, wanted: Iterable[Wanted]) -> None:
        await _in_thread(partial(self.merge.add_in_turn, wanted))

    async def until_now(self) -> None:
        await _in_thread(self.merge.until_now)

    async def look(self) -> None:
        await self.fetching.look(self.merge.remote)

    async def lines(self) -> list[Json] | None:
        """The next ones that are wanted, perhaps none of these; None where there are no more now."""
        batch = await self._next(self.merge.batch)
        return list(filter(self._is_wanted, batch)) if batch else None

    async def items(self, *, is_last: bool) -> Sequence[Item] | None:
        """As lines(), as JSON, which is made in the thread as all that takes long."""

        def read() -> Sequence[Item] | None:
            batch = self.merge.batch() if is_last else self.merge.news()
            return _items(filter(self._is_wanted, batch)) if batch else None

        return await self._next(read)

    async def _next(self, read: Callable[[], T]) -> T:
        """What it reads, as soon as that is not held up by what has to be fetched."""
        while True:
            await self.fetching.fill(self.merge.remote)
            found = await _in_thread(read)
            # An attempt on another node may just have had its turn.
            if found or not self.merge.is_behind:
                return found

    async def rest(self) -> list[Json]:
        return list(filter(self._is_wanted, await _in_thread(self.merge.rest)))


async def _lines(
    node: NodeFacade, owners: Owners, asked: _Asked, first: list[Wanted], reached: dict[int, int]
) -> AsyncIterator[Sequence[Item]]:
    """`reached`: the newest attempt of each replica when it was asked: what is followed is newer, or goes on."""
    reader = _Reader(node, owners, asked)
    try:
        tail = None if asked.after else asked.tail
        if asked.previous or (tail is None and asked.run is None):
            await reader.add_in_turn(first)
        else:
            for wanted in first:
                await reader.add(wanted, tail=tail)
            for copy in reached.items():
                reader.merge.pass_over(copy)
        if tail is not None and (kept := await _tail(reader, tail, asked)):
            yield _items(kept)
        if tail is not None and not asked.follow:
            return
        interval, silence = POLL_SECONDS_LEAST, Silence()
        while True:
            version = node.version_of_view
            asked = _with_added(node, asked)
            # Asked before the files are read: what a job wrote before it ended is there when it has ended.
            is_last = not asked.follow or _is_over(node, asked, reader.merge.copies)
            outlived = _outlived(node, asked, reader.merge.copies)
            if is_last or outlived:
                reader.fetching.end_pauses()
            if is_last:
                await reader.until_now()
            else:
                await reader.look()
            while (items := await reader.items(is_last=is_last)) is not None:
                yield items
                interval = POLL_SECONDS_LEAST
                silence.broken()
            if outlived:
                await _in_thread(partial(reader.merge.drop, outlived))
            if await _go_to_newer_attempts(node, owners, asked, reached, reader):
                continue
            if is_last:
                if rest := await reader.rest():
                    yield _items(rest)
                return
            await trio.sleep(PAUSE_SECONDS + PAUSE_SECONDS_PER_REPLICA * len(asked.replicas))
            if await silence.outlasts(partial(node.wait_for_change, version), interval):
                yield KEEPALIVE
            interval = min(POLL_SECONDS_MOST, interval * 1.5)
    finally:
        reader.merge.close()


async def _tail(reader: _Reader, count: int, asked: _Asked) -> list[Json]:
    """The last `count` lines of what is there. Each log was opened about that far from its end. Where it is not
    followed nothing will be read after them, so a line that was only begun is one."""
    kept: deque[Json] = deque(maxlen=count)
    await reader.until_now()
    while (lines := await reader.lines()) is not None:
        kept.extend(lines)
    if not asked.follow:
        kept.extend(await reader.rest())
    await _in_thread(reader.merge.go_on)
    return list(kept)


async def _go_to_newer_attempts(
    node: NodeFacade, owners: Owners, asked: _Asked, reached: dict[int, int], reader: _Reader
) -> bool:
    """True if there are any since it was looked last. What runs beside them is read on."""
    job = _state(node).jobs.get(asked.job)
    if job is None or not asked.follow:
        return False
    newer: dict[int, Iterable[int]] = {}
    for index in asked.replicas:
        replica = job.replicas[index]
        before = reached.get(index)
        if before == replica.attempts or (
            asked.run is not None and any(copy[0] == index for copy in reader.merge.copies)
        ):
            continue
        # One that was added has the attempts of those that had its index before.
        newer[index] = _on(replica) if before is None else range(before + 1, replica.attempts + 1)
        reached[index] = replica.attempts
    found = await _find(node, owners, job, asked, newer) if newer else []
    for wanted in found:
        await reader.add(wanted)
    return bool(found)


def _outlived(node: NodeFacade, asked: _Asked, copies: Sequence[Copy]) -> list[Copy]:
    """Those that will write no more, and have been followed by others."""
    job = _state(node).jobs.get(asked.job)
    if job is None:
        return []
    newest = {index: attempt for index, attempt in sorted(copies)}
    return [copy for copy in copies if copy[1] < newest[copy[0]] and job.replicas[copy[0]].copy(copy[1]) is None]


def _with_added(node: NodeFacade, asked: _Asked) -> _Asked:
    """Who follows a whole job follows what is added to it, too."""
    job = _state(node).jobs.get(asked.job)
    if job is None or not asked.is_all or not asked.follow or len(asked.replicas) >= REPLICAS_MAX:
        return asked
    added = [replica.index for replica in job.wanted if replica.index not in asked.replicas]
    return replace(asked, replicas=(*asked.replicas, *added)[:REPLICAS_MAX]) if added else asked


def _is_over(node: NodeFacade, asked: _Asked, copies: Sequence[Copy]) -> bool:
    """Nothing more will be written to any of the logs that are followed."""
    job = _state(node).jobs.get(asked.job)
    if job is None or job.outcome is not None:
        return True
    return all(_has_ended(node, job, index, asked.run, copies) for index in asked.replicas)


def _has_ended(node: NodeFacade, job: Job, index: int, run: int | None, copies: Sequence[Copy]) -> bool:
    replica = job.replicas[index]
    if replica.outcome is not None:
        return not replica.copies
    attempts = [attempt for at, attempt in copies if at == index]
    if run is None or not attempts:
        return False
    statuses = {each: node.statuses().get(AttemptId(ReplicaId(job.id, index), each)) for each in attempts}
    return all(
        replica.copy(attempt) is None or (status is not None and status.run > run)
        for attempt, status in statuses.items()
    )


def _items(lines: Iterable[Json]) -> Sequence[Item]:
    return [Item.of(line, line["offset"]) for line in lines]


async def _in_thread(call: Callable[[], T]) -> T:
    return await trio.to_thread.run_sync(call, limiter=_threads, abandon_on_cancel=True)


ROUTES = [KnownRoute("/v1/jobs/{job}/logs", logs, methods=["GET"])]
