"""Collect the series of jobs from the nodes that have measured them. Runs on the leader.

Once per step, each node that has data gets one request, for the new steps of all jobs that are being watched. The cost
therefore depends on neither the number of clients nor the length of the history.
"""

import math
import time
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, field

import msgspec
import structlog
import trio

from gpulayer.api.components.metrics import JobSeries
from gpulayer.api.monitoring.series import job_rows
from gpulayer.core.activity.history import STEP_SECONDS, STEPS_MAX, History
from gpulayer.core.activity.merge import JOBS_MAX, JobTotals, RowsGiven, RowsWanted, newest_common_step, rows_for
from gpulayer.core.activity.rows import Row
from gpulayer.model.errors import GpulayerError
from gpulayer.model.ids import JobId, NodeId
from gpulayer.model.nodes.node_view import NodeView, Table
from gpulayer.model.state.cluster import Job
from gpulayer.node.activity.reporting import Holdings
from gpulayer.wire.peer.messages import RequestHead

log = structlog.get_logger()

REQUESTS_AT_ONCE_MAX = 16
NODE_SECONDS_MAX = 2.0
COLLECT_SECONDS_MAX = 3.0
# Includes the wait for a collection that another request has begun.
WAIT_SECONDS_MAX = 2 * COLLECT_SECONDS_MAX + 1
# A job's totals are dropped once nobody has asked for them for this long.
WATCH_SECONDS = 60.0
_DECODER = msgspec.json.Decoder(RowsGiven)


@dataclass(slots=True)
class _Watched:
    totals: JobTotals = field(default_factory=JobTotals)
    asked_at: float = 0.0
    collected: int = -1
    """The newest step for which the nodes were asked."""
    result: tuple[int, JobSeries] | None = None


class SeriesCollector:
    def __init__(
        self,
        history: History,
        *,
        table: Callable[[], Table],
        holdings: Callable[[NodeId], Holdings | None],
        ask: Callable[[NodeId, RequestHead], Awaitable[bytes]],
    ) -> None:
        self._history = history
        self._table = table
        self._holdings = holdings
        self._ask = ask
        self._watched: dict[JobId, _Watched] = {}
        """The least recently requested first."""
        self._collecting = trio.Lock()
        self._merging = trio.Lock()

    async def job_series(self, job: Job) -> JobSeries:
        watched = self._watch(job.id)
        end = await self._catch_up(watched)
        if watched.result is None or watched.result[0] != end:
            watched.result = end, self._result(job, watched.totals, end)
        return watched.result[1]

    async def recent_traffic(self, target: JobId) -> Row:
        watched = self._watch(target)
        end = await self._catch_up(watched)
        watched.totals.forget_old(end)
        return watched.totals.recent_traffic(end)

    async def _catch_up(self, watched: _Watched) -> int:
        """Collect the steps that are due, and return the newest."""
        if watched.collected < newest_common_step(trio.current_time()):
            with trio.move_on_after(WAIT_SECONDS_MAX):
                async with self._collecting:
                    if watched.collected < (end := newest_common_step(trio.current_time())):
                        await self._collect(end)
        return watched.collected if watched.collected >= 0 else newest_common_step(trio.current_time())

    def _watch(self, job: JobId) -> _Watched:
        now = trio.current_time()
        watched = self._watched.pop(job, None) or _Watched()
        watched.asked_at = now
        recent = [(id, each) for id, each in self._watched.items() if now - each.asked_at < WATCH_SECONDS]
        self._watched = dict([*recent, (job, watched)][-JOBS_MAX:])
        return watched

    def _sources(self) -> Iterator[tuple[NodeView, Holdings | None]]:
        """Yield the nodes that may have recorded anything within the last hour."""
        for node in self._table().nodes.values():
            if node.state != "left" and node.age_seconds < STEPS_MAX * STEP_SECONDS:
                yield node, self._holdings(node.id)

    async def _collect(self, end: int) -> None:
        due = {job: each for job, each in self._watched.items() if each.collected < end}
        requests = []
        for node, holdings in self._sources():
            if node.state in ("alive", "suspect") and node.facts is not None:
                jobs = {job: each.totals for job, each in due.items() if holdings is None or job in holdings.jobs}
                requests += [(node, jobs)] if jobs else []
        # Suspect nodes go last, so that their timeouts delay no other node.
        pending = iter(sorted(requests, key=lambda request: request[0].state != "alive"))

        async def work() -> None:
            for node, jobs in pending:
                await self._fetch(node, jobs, end)

        with trio.move_on_after(COLLECT_SECONDS_MAX):
            async with trio.open_nursery() as nursery:
                for _ in range(min(REQUESTS_AT_ONCE_MAX, len(requests))):
                    nursery.start_soon(work)
        # The nodes that are still behind are listed as missing, and catch up in the next step.
        for each in due.values():
            each.collected = end
            each.result = None

    async def _fetch(self, node: NodeView, jobs: dict[JobId, JobTotals], end: int) -> None:
        now = trio.current_time()
        wanted = RowsWanted(
            end_seconds_ago=now - (end + 1) * STEP_SECONDS,
            steps={job: totals.steps_lacking(node.id, end) for job, totals in jobs.items()},
        )
        try:
            if node.is_self:
                content = msgspec.json.encode(rows_for(wanted, self._history, now))
            else:
                content = await self._request(node.id, wanted)
            # An hour of one job takes milliseconds. Merging many at once would delay Raft's heartbeats.
            async with self._merging:
                given = _DECODER.decode(content)
                for job in jobs.keys() & given.jobs.keys():
                    jobs[job].add(node.id, given.jobs[job], end, given.pending)
                    if wanted.steps[job] > 1:
                        await trio.lowlevel.checkpoint()
        except (GpulayerError, trio.TooSlowError, msgspec.DecodeError) as error:
            log.debug("series.not_fetched", node=node.name, reason=repr(error))

    async def _request(self, node: NodeId, wanted: RowsWanted) -> bytes:
        # `_fetch` decodes the response itself, one at a time.
        with trio.fail_after(NODE_SECONDS_MAX):
            return await self._ask(node, job_rows.head(wanted))

    def _result(self, job: Job, totals: JobTotals, end: int) -> JobSeries:
        utc_offset = time.time() - trio.current_time()
        missing = []
        since = job.submitted_at_utc - utc_offset
        for node, holdings in self._sources():
            if (holdings is None or job.id in holdings.jobs) and totals.steps_lacking(node.id, end):
                missing.append(node.name)
            since = max(since, holdings.complete_since if holdings is not None else math.inf)
        known = range(0)
        if job.spec.kind == "service" and not missing and since < math.inf:
            until = end + 1 if job.ended_at_utc is None else int((job.ended_at_utc - utc_offset) // STEP_SECONDS)
            known = range(math.ceil(since / STEP_SECONDS), until)
        return JobSeries(
            end_utc=(end + 1) * STEP_SECONDS + utc_offset,
            series=totals.series(end, known=known, is_exposed=job.spec.is_exposed),
            missing=tuple(sorted(missing)),
        )
