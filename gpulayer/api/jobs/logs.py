"""Stream a job's output, merged by time across its replicas.

This works without a leader too, for the jobs that this node knows from its log replica or from gossip.

For example, `gpulayer job logs web --tail 10 --follow` asks for a *selection*: every replica of web. `_find` locates
the log of each replica's attempt, on this node or on another. A `_Reader` merges their last ten lines by time
(api/logs), and `_lines` then polls for more. When a replica gets a newer attempt, that log is added. The stream ends
after the job's last line.

An *attempt* is a replica's stay on one node, and has one log. A *run* is one execution of the command within an
attempt, so a restart begins a new run in the same log. Each line has an *offset*, with which a client resumes
(`after`).
"""

import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Annotated

import trio
from msgspec import Meta, Struct
from msgspec.structs import replace
from starlette.requests import Request
from starlette.responses import Response

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.ndjson import (
    KEEPALIVE,
    Follow,
    Item,
    KeepaliveTimer,
    Stream,
    last_event_id,
    resume_headers,
    resume_offset,
)
from gpulayer.api.http.operations import Content, operation
from gpulayer.api.http.request_context import caller_of_request, node_of, views_of
from gpulayer.api.http.to_leader import NoLeader, why_no_leader
from gpulayer.api.jobs.replica_owner import ReplicaOwners
from gpulayer.api.logs.fetch import LogFetcher
from gpulayer.api.logs.interleave import (
    OFFSET_PATTERN,
    PASSED,
    REPLICAS_MAX,
    AttemptKey,
    LogLineJson,
    LogMerge,
    Places,
    SelectedLog,
    parse_offset,
)
from gpulayer.api.logs.remote import RemoteLog
from gpulayer.api.logs.shown_tail import ShownTail
from gpulayer.core.views.gossiped_jobs import as_cluster_state, known_jobs
from gpulayer.core.views.resolve import check_replica, resolve_job_or_replica
from gpulayer.model import ranges
from gpulayer.model.errors import InvalidRequest, NotFound
from gpulayer.model.ids import AttemptId, JobId, NodeId, ReplicaId
from gpulayer.model.jobs.batch import COMPLETIONS_MAX
from gpulayer.model.jobs.replicas.replica import ReplicaStatus
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.replicas import Replica
from gpulayer.wire.api.request_structs import hint
from gpulayer.wire.api.schema import doc

# Files are polled quickly after a line, and less often the longer they are quiet.
POLL_SECONDS_LEAST, POLL_SECONDS_MOST = 0.1, 0.5
# Limits the polling on a busy node, whose view changes hundreds of times a second.
PAUSE_SECONDS, PAUSE_SECONDS_PER_REPLICA = 0.02, 0.001
# Older attempts are not searched. This is more than a replica is placed again by default.
ATTEMPTS_KEPT = 20
NODES_ASKED_MAX = 256


# Readers share few threads, so a hung disk blocks only these. More threads also compete with the event loop for the
# GIL: with four, 100 readers of long logs delayed everything else twice as long.
_threads = trio.CapacityLimiter(2)


class _Query(Struct, frozen=True):
    replica: Annotated[
        Annotated[int, Meta(ge=0, le=COMPLETIONS_MAX - 1)] | None, doc(f"Default: all, up to {REPLICAS_MAX}.")
    ] = None
    previous: Annotated[bool, doc("Only runs that have ended. Cannot be combined with `run`.")] = False
    run: Annotated[int, Meta(ge=1, le=2**31)] | None = None
    since: Annotated[
        Annotated[float, Meta(ge=0, le=1e12)] | None, doc("UTC seconds."), hint("use UTC seconds, such as 1767225600.5")
    ] = None
    tail: Annotated[Annotated[int, Meta(ge=0, le=1_000_000)] | None, doc("Start with this many last lines.")] = None
    as_shown: Annotated[bool, doc("In the `tail`, reduce each progress bar to its last state.")] = False
    follow: Follow = False
    unfinished: Annotated[bool, doc("With `follow`: also preview lines that have no newline yet.")] = False
    after: Annotated[str | None, resume_offset(OFFSET_PATTERN)] = None


class _Selection(Struct, frozen=True, kw_only=True):
    """The selection of log lines that a request asks for."""

    job: JobId
    replicas: tuple[int, ...]
    previous: bool
    run: int | None
    since_utc: float | None
    tail: int | None
    follow: bool
    after: Places
    unfinished: bool = False
    as_shown: bool = False
    is_all: bool = False
    running: Mapping[tuple[int, int], int] = {}
    """With `previous`: the current run by replica and attempt, which is excluded."""

    def is_wanted(self, line: LogLineJson) -> bool:
        running = self.running.get((line["replica"], line["attempt"]))
        return running is None or line["run"] < running


@operation(
    "GET",
    "/v1/jobs/{job}/logs",
    role="read",
    users="own",
    served_by="leader_if_any",
    headers=resume_headers(OFFSET_PATTERN),
    responses={200: Content(stream=LogLineJson)},
    errors=(404,),
)
async def logs(request: Request, query: _Query) -> Response:
    """Stream the output of a job's replicas, merged by time."""
    node = node_of(request)
    if not node.cluster.has_log and caller_of_request(request).is_limited_to_own_jobs:
        message = f"cannot check who owns the job, because {why_no_leader(node.peers.table())}"
        raise NoLeader(message, hint="try again, or use --url with a node that is a voter")
    job, index = resolve_job_or_replica(_state(node), request.path_params["job"], also_past=True)
    asked = _selection_of(request, query, job, index)
    # Copy the statuses, because the trio thread changes them while other threads read.
    statuses = dict(node.peers.statuses())
    if asked.previous:
        asked = replace(asked, running=_current_runs(job, asked.replicas, statuses))
    owners = views_of(request).owners
    first = await _initial_logs(node, owners, job, asked)
    reached = {index: job.replica(index).attempts for index in asked.replicas}
    return Stream(request, _lines(node, owners, asked, first, reached))


def _state(node: NodeFacade) -> ClusterState:
    return node.cluster.state if node.cluster.has_log else as_cluster_state(known_jobs(node.peers.table()))


def _selection_of(request: Request, query: _Query, job: Job, index: int | None) -> _Selection:
    named = query.replica
    if named is not None and index is not None and named != index:
        raise InvalidRequest(f"replica: {named} conflicts with {job.name}.{index}", hint="remove one of them")
    if named is not None:
        check_replica(job, named, also_past=True)
    chosen = named if named is not None else index
    replicas = _every_index(job) if chosen is None else (chosen,)
    if len(replicas) > REPLICAS_MAX:
        what, one = ("replica", " --replica 0") if job.tasks is None else ("task", ".0")
        raise InvalidRequest(
            f"{job.name} has {len(replicas)} {what}s, and at most {REPLICAS_MAX} logs can be merged",
            hint=f"select one {what}: gpulayer job logs {job.name}{one} (over HTTP: replica=0)",
        )
    previous = query.previous
    run = query.run
    if previous and run is not None:
        raise InvalidRequest("previous and run cannot be combined", hint="remove one of them")
    after = query.after
    last_seen = parse_offset(last_event_id(request))
    return _Selection(
        job=job.id,
        replicas=replicas,
        previous=previous,
        run=run,
        since_utc=query.since,
        tail=query.tail,
        as_shown=query.as_shown,
        # Ended runs write nothing more.
        follow=query.follow and not previous,
        after=last_seen if after is None else parse_offset(after),
        unfinished=query.unfinished,
        is_all=chosen is None,
    )


def _every_index(job: Job) -> tuple[int, ...]:
    every = job.wanted_ranks or job.replicas[:REPLICAS_MAX]  # a service at zero shows its stopped replicas
    sets = () if (tasks := job.tasks) is None else (tasks.pending, tasks.succeeded, tasks.failed, tasks.cancelled)
    return tuple(sorted([*(replica.index for replica in every), *ranges.members(ranges.joined(sets))]))


def _current_runs(
    job: Job, replicas: Sequence[int], statuses: Mapping[AttemptId, ReplicaStatus]
) -> dict[tuple[int, int], int]:
    """Return the current run of each attempt that is starting or running."""
    found: dict[tuple[int, int], int] = {}
    for index in replicas:
        replica = job.replica(index)
        for attempt in {replica.shown_attempt, *(attempt_key.attempt for attempt_key in replica.instances)}:
            status = statuses.get(AttemptId(ReplicaId(job.id, index), attempt))
            if status is not None and (status.pid is not None or status.state in ("starting", "ready", "unready")):
                found[index, attempt] = status.run
    return found


def _current_attempts(replica: Replica) -> set[int]:
    """Return the running attempts (several during an update or a move), or else the last one."""
    return {replica.shown_attempt, *(attempt_key.attempt for attempt_key in replica.instances)} - {0}


def _requested_attempts(replica: Replica, asked: _Selection) -> set[int]:
    """Return the requested attempts, whether or not their logs are still kept."""
    newest = replica.attempts
    every = {*range(max(1, newest - ATTEMPTS_KEPT), newest + 1), *_current_attempts(replica)} - {0}
    if replica.restored is not None:  # the restore has skipped the numbers after these
        last = replica.restored.known_attempts
        every |= {*range(max(1, last - ATTEMPTS_KEPT), last + 1), *(each.attempt for each in replica.left)}
    known = {attempt: at for (index, attempt), at in asked.after.items() if index == replica.index}
    if known and max(known) <= newest:
        begun = {attempt for attempt, at in known.items() if attempt and at != PASSED}
        return begun if asked.run is not None else begun | {each for each in every if each > max(known)}
    if asked.previous:
        return {each for each in every if asked.running.get((replica.index, each), 2) > 1}
    # A task without a record has only an upper bound on its attempts.
    return (
        every if replica.last_node is None or (asked.run is None and asked.tail is None) else _current_attempts(replica)
    )


async def _initial_logs(node: NodeFacade, owners: ReplicaOwners, job: Job, asked: _Selection) -> list[SelectedLog]:
    """Return the logs to start with, oldest first."""
    found = await _find(
        node, owners, job, asked, {index: _requested_attempts(job.replica(index), asked) for index in asked.replicas}
    )
    if asked.previous and not found:
        raise NotFound(
            f"{job.name} has no ended run whose output is on a reachable node",
            hint="omit --previous to see the current run",
        )
    if not found and not asked.is_all and (task := job.replica(asked.replicas[0])).attempts and not task.last_node:
        hint = "its sandbox has expired, or its node is down; see gpulayer node list"
        raise NotFound(f"no reachable node has the output of {job.name}.{task.index}", hint=hint)
    if asked.previous and asked.tail is not None:
        # After a failed update, the running attempt is older than the newest one, and may have crashed since.
        newest = {wanted.replica: wanted.attempt for wanted in found}
        return [wanted for wanted in found if wanted.attempt == newest[wanted.replica] or not wanted.has_ended]
    return found


async def _find(
    node: NodeFacade, owners: ReplicaOwners, job: Job, asked: _Selection, numbers: Mapping[int, Iterable[int]]
) -> list[SelectedLog]:
    """Locate the given attempts that are running or whose logs are kept. `numbers` is by replica index."""
    where, others = _recorded_nodes(job, numbers)
    wanted: dict[NodeId, list[AttemptId]] = {}
    for each, owner in where.items():
        wanted.setdefault(owner, []).append(each)
    if others:
        # The replicated state does not record where earlier attempts ran, so every node is asked.
        seen = [each.id for each in node.peers.table().nodes.values() if each.state in ("alive", "suspect")]
        for owner in {node.node_id, *sorted(seen)[:NODES_ASKED_MAX]}:
            wanted.setdefault(owner, []).extend(others)
    kept, responded = await owners.kept(wanted)
    found = []
    # A running attempt is included even if its node is unreachable: the reader then gets a line that says so.
    for each in kept if asked.previous else {**where, **kept}:
        instance = job.replica(each.replica.index).instance(each.attempt)
        owner = where[each] if each in where else kept[each].node
        revision = None
        if instance is not None:
            revision = instance.revision
        elif each in kept:
            revision = kept[each].revision
        log = node.replicas.supervisor.log_dir(each) if owner == node.node_id else RemoteLog(each, owner)
        has_no_log = each not in kept and owner in responded
        if has_no_log and instance is None and _has_run(job.replica(each.replica.index)):
            log = RemoteLog(each, owner)
            why = f"its sandbox on {owners.name_of(owner)} was pruned or deleted"
            log.missing("pruned", f"the output of {job.name}.{each.replica.index} is gone: {why}", time.time())
        found.append(
            SelectedLog(
                replica=each.replica.index,
                attempt=each.attempt,
                where=log,
                run=asked.run,
                revision=revision,
                has_ended=instance is None,
            )
        )
    return sorted(found, key=lambda wanted: wanted.attempt_key)


def _recorded_nodes(job: Job, numbers: Mapping[int, Iterable[int]]) -> tuple[dict[AttemptId, NodeId], list[AttemptId]]:
    """Return the node of each attempt for which the replicated state has one, and the remaining attempts."""
    where: dict[AttemptId, NodeId] = {}
    others: list[AttemptId] = []
    for index, attempts in numbers.items():
        replica = job.replica(index)
        for attempt in sorted(attempts):
            each = AttemptId(ReplicaId(job.id, index), attempt)
            instance = replica.instance(attempt)
            if instance is not None:
                where[each] = instance.node
            elif attempt == replica.shown_attempt and replica.last_node is not None:
                where[each] = replica.last_node
            else:
                others.append(each)
    return where, others


def _has_run(replica: Replica) -> bool:
    """Return whether the replica has ended after executing its command, so that it must have had a log."""
    exit = replica.outcome.exit if replica.outcome is not None else None
    return exit is not None and exit.ended_by != "spawn_failed"


class _Reader:
    """Reads the merged logs, fetching remote lines first."""

    def __init__(self, node: NodeFacade, owners: ReplicaOwners, asked: _Selection) -> None:
        self.merge = LogMerge(since_utc=asked.since_utc, places=asked.after)
        self.fetcher = LogFetcher(node, owners, is_patient=asked.follow)
        self._is_wanted = asked.is_wanted

    async def add(self, wanted: SelectedLog, *, tail: int | None = None) -> None:
        await _in_thread(partial(self.merge.add, wanted, tail=tail))

    async def add_in_turn(self, wanted: Iterable[SelectedLog]) -> None:
        await _in_thread(partial(self.merge.add_in_turn, wanted))

    async def until_now(self) -> None:
        await _in_thread(self.merge.until_now)

    async def poll(self) -> None:
        await self.fetcher.fetch_next(self.merge.remote)

    async def lines(self) -> list[LogLineJson] | None:
        """Return the next batch after filtering, which may leave it empty, or None if no more lines are available."""
        batch = await self._next(self.merge.batch)
        return list(filter(self._is_wanted, batch)) if batch else None

    async def items(self, *, is_last: bool) -> Sequence[Item] | None:
        """Like `lines`, but also encode the batch as JSON in the worker thread."""

        def read() -> Sequence[Item] | None:
            batch = self.merge.batch() if is_last else self.merge.news()
            return _items(filter(self._is_wanted, batch)) if batch else None

        return await self._next(read)

    async def _next[T](self, read: Callable[[], T]) -> T:
        """Call `read` once the remote lines that it depends on have been fetched."""
        while True:
            await self.fetcher.fill(self.merge.remote)
            found = await _in_thread(read)
            # The merge may just have opened a remote log.
            if found or not self.merge.is_behind:
                return found

    async def rest(self) -> list[LogLineJson]:
        return list(filter(self._is_wanted, await _in_thread(self.merge.rest)))


async def _lines(
    node: NodeFacade, owners: ReplicaOwners, asked: _Selection, first: list[SelectedLog], reached: dict[int, int]
) -> AsyncIterator[Sequence[Item]]:
    """Yield the selected lines. `reached` holds each replica's newest attempt at the time of the request."""
    reader = _Reader(node, owners, asked)
    try:
        tail = None if asked.after else asked.tail
        if asked.previous or (tail is None and asked.run is None):
            await reader.add_in_turn(first)
        else:
            for wanted in first:
                await reader.add(wanted, tail=tail)
            for attempt_key in reached.items():
                reader.merge.pass_over(attempt_key)
        if tail is not None and (kept := await _tail(reader, tail, asked)):
            yield _items(kept)
        if tail is not None and not asked.follow:
            return
        interval, keepalive = POLL_SECONDS_LEAST, KeepaliveTimer()
        while True:
            version = node.changes.version
            asked = _with_added(node, asked)
            # Check before reading, so that everything that the job wrote before it ended is read.
            is_last = not asked.follow or _is_over(node, asked, reader.merge.attempt_keys)
            outlived = _outlived(node, asked, reader.merge.attempt_keys)
            if is_last or outlived:
                reader.fetcher.end_pauses()
            if is_last:
                await reader.until_now()
            else:
                await reader.poll()
            while (items := await reader.items(is_last=is_last)) is not None:
                yield items
                interval = POLL_SECONDS_LEAST
                keepalive.reset()
            if asked.unfinished and not is_last and (previews := await _in_thread(reader.merge.previews)):
                yield _items(previews)
                interval = POLL_SECONDS_LEAST
            if outlived:
                await _in_thread(partial(reader.merge.drop, outlived))
            if await _go_to_newer_attempts(node, owners, asked, reached, reader):
                continue
            if is_last:
                if rest := await reader.rest():
                    yield _items(rest)
                return
            await trio.sleep(PAUSE_SECONDS + PAUSE_SECONDS_PER_REPLICA * len(asked.replicas))
            if await keepalive.is_due_after(partial(node.changes.wait, version), interval):
                yield KEEPALIVE
            interval = min(POLL_SECONDS_MOST, interval * 1.5)
    finally:
        reader.merge.close()


async def _tail(reader: _Reader, count: int, asked: _Selection) -> list[LogLineJson]:
    """Return the last `count` lines, including an unterminated one unless the log is followed."""
    kept = ShownTail(count) if asked.as_shown else deque[LogLineJson](maxlen=count)
    await reader.until_now()
    while (lines := await reader.lines()) is not None:
        await _in_thread(partial(kept.extend, lines))
    if not asked.follow:
        await _in_thread(partial(kept.extend, await reader.rest()))
    await _in_thread(reader.merge.go_on)
    if isinstance(kept, ShownTail):
        return await _in_thread(partial(kept.lines, more_follow=asked.follow))
    return list(kept)


async def _go_to_newer_attempts(
    node: NodeFacade, owners: ReplicaOwners, asked: _Selection, reached: dict[int, int], reader: _Reader
) -> bool:
    """Add the attempts that started since the last call, and return whether there were any."""
    job = _state(node).jobs.get(asked.job)
    if job is None or not asked.follow:
        return False
    newer: dict[int, Iterable[int]] = {}
    for index in asked.replicas:
        replica = job.replica(index)
        before = reached.get(index)
        if before == replica.attempts or (
            asked.run is not None and any(attempt_key[0] == index for attempt_key in reader.merge.attempt_keys)
        ):
            continue
        # An added replica inherits the attempt count of earlier replicas with its index.
        if before is None:
            newer[index] = _current_attempts(replica)
        else:
            is_after_gap = before <= job.skipped_attempts < replica.attempts
            newer[index] = range((job.skipped_attempts if is_after_gap else before) + 1, replica.attempts + 1)
        reached[index] = replica.attempts
    found = await _find(node, owners, job, asked, newer) if newer else []
    for wanted in found:
        await reader.add(wanted)
    return bool(found)


def _outlived(node: NodeFacade, asked: _Selection, attempt_keys: Sequence[AttemptKey]) -> list[AttemptKey]:
    """Return the open logs whose attempts have ended and have a successor."""
    job = _state(node).jobs.get(asked.job)
    if job is None:
        return []
    newest = {index: attempt for index, attempt in sorted(attempt_keys)}
    return [
        attempt_key
        for attempt_key in attempt_keys
        if attempt_key[1] < newest[attempt_key[0]] and job.replica(attempt_key[0]).instance(attempt_key[1]) is None
    ]


def _with_added(node: NodeFacade, asked: _Selection) -> _Selection:
    """Include newly added replicas when a whole job is followed."""
    job = _state(node).jobs.get(asked.job)
    if job is None or not asked.is_all or not asked.follow or len(asked.replicas) >= REPLICAS_MAX:
        return asked
    added = sorted({replica.index for replica in job.wanted_ranks}.difference(asked.replicas))
    return replace(asked, replicas=(*asked.replicas, *added)[:REPLICAS_MAX]) if added else asked


def _is_over(node: NodeFacade, asked: _Selection, attempt_keys: Sequence[AttemptKey]) -> bool:
    """Return whether none of the followed logs can grow any more."""
    job = _state(node).jobs.get(asked.job)
    if job is None or job.outcome is not None:
        return True
    if asked.is_all and asked.run is None and job.stopping is None:
        return False  # scaling may add replicas, also after the followed ones have stopped
    return all(_has_ended(node, job, index, asked.run, attempt_keys) for index in asked.replicas)


def _has_ended(node: NodeFacade, job: Job, index: int, run: int | None, attempt_keys: Sequence[AttemptKey]) -> bool:
    replica = job.replica(index)
    if replica.outcome is not None:
        return not replica.instances
    attempts = [attempt for at, attempt in attempt_keys if at == index]
    if run is None or not attempts:
        return False
    reported = node.peers.statuses()
    statuses = {each: reported.get(AttemptId(ReplicaId(job.id, index), each)) for each in attempts}
    return all(
        replica.instance(attempt) is None or (status is not None and status.run > run)
        for attempt, status in statuses.items()
    )


def _items(lines: Iterable[LogLineJson]) -> Sequence[Item]:
    return [Item.of(line, line["offset"]) for line in lines]


async def _in_thread[T](call: Callable[[], T]) -> T:
    return await trio.to_thread.run_sync(call, limiter=_threads, abandon_on_cancel=True)
