"""Apply the disk budget (core/disk) to this node's stores.

Reading the free space is cheap, and happens every second. A survey lists every item, so it runs in a thread, and only
when core/disk/schedule.py says so, or when a store asks for room.
"""

import math
import os
import sys
import time
from collections.abc import Callable, Collection, Container, Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

import structlog
import trio

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.transfers.retention_requests import standings_of
from gpulayer.core.cluster.commands import NoteDirectories
from gpulayer.core.disk import budget
from gpulayer.core.disk.arrivals import ArrivalKinds, Claim
from gpulayer.core.disk.budget import Shortage
from gpulayer.core.disk.items import Item
from gpulayer.core.disk.levels import Space
from gpulayer.core.disk.needs import Need
from gpulayer.core.disk.pruning import EndedJob, FilesQuery, JobFiles
from gpulayer.core.disk.ranks import FOR_A_GUESS, FOR_A_JOB, Cost
from gpulayer.core.disk.report import Report, of_sandboxes, report_of
from gpulayer.core.disk.results import (
    EndedSandbox,
    Standings,
    need_of,
    too_many,
)
from gpulayer.core.disk.schedule import Schedule
from gpulayer.model.errors import Unreachable
from gpulayer.model.ids import AttemptId, JobId
from gpulayer.model.jobs.files.retention import REMOVALS_MAX, Removal
from gpulayer.model.units import format_bytes
from gpulayer.node.disk import pruned_jobs, records
from gpulayer.node.disk.empty_jobs import EmptyJobs
from gpulayer.node.disk.left_files import LeftFilesWatch
from gpulayer.node.disk.stores import FileSystem, Stores
from gpulayer.runtime.checkpoints.directory_size import bytes_to_copy
from gpulayer.runtime.checkpoints.restore import arrival_key
from gpulayer.runtime.drive import now
from gpulayer.runtime.process.sandbox.found_directories import found_directories
from gpulayer.runtime.storage.room import Demand, fits, space_of
from gpulayer.runtime.ticks import next_tick

log = structlog.get_logger()

POLL_SECONDS = 1.0
FAST_POLL_SECONDS = 0.2
# How often the node chooses again when it finds that a victim has changed since the survey.
CHOICES_MAX = 3
# A job that has just ended holds its sandboxes until the next sweep of checkpoints.
RELEASE_SECONDS_MAX = 5.0
# While the node refuses work, the admins are reminded this often.
REMINDER_SECONDS = 6 * 3600.0
# Keeps a response small.
EXPIRING_MAX = 1000


class _Survey(NamedTuple):
    ended: list[EndedSandbox]
    standings: Standings | None
    file_systems: dict[int, FileSystem]
    expiry_utc: float

    def items(self) -> Iterator[Item]:
        return (item for each in self.file_systems.values() for item in each.items)


class DiskKeeper:
    def __init__(
        self,
        stores: Stores,
        node: Callable[[], NodeFacade],
        *,
        free_min_bytes: int,
        on_report: Callable[[Sequence[Report]], None],
    ) -> None:
        self.reports: tuple[Report, ...] = ()
        self.advice = ""
        """Whose files fill the disk that has last refused a demand, and a command that frees some."""
        self._stores = stores
        self._empty_jobs = EmptyJobs(stores.sandboxes.root)
        self._left_files = LeftFilesWatch(stores.sandboxes, node, delete=self._discard, on_change=self.survey_soon)
        self._arrival_kinds = ArrivalKinds()
        self._node = node
        self._free_min_bytes = free_min_bytes
        self._on_report = on_report
        self._paths = {"data": stores.data_dir}
        """A directory on each file system, as of the latest survey."""
        self._lock = trio.Lock()
        self._one_thread = trio.CapacityLimiter(1)
        """Not the shared limiter, whose threads may all be waiting for room. An abandoned thread keeps its turn."""
        self._quick_threads = trio.CapacityLimiter(1)
        """For reading the free space, which must not wait behind a survey."""
        self._is_requested = False
        self._lacks_answer = False
        """The leader did not answer a request of the latest survey."""
        self._shortage = ""
        """Says that the node has refused work, until the leader has that."""
        self._shortage_announced_at = -math.inf
        self._token = trio.lowlevel.current_trio_token()

    @property
    def freeable_bytes(self) -> int:
        """How much the node could remove for a replica that goes on writing."""
        if not self.reports:
            return sys.maxsize  # not known yet, so only storage.free_min stops a replica
        own = of_sandboxes(self.reports)
        return 0 if own is None else sum(own.freeable.values())

    def survey_soon(self) -> None:
        self._is_requested = True

    def check_left_files(self, jobs: Collection[JobId]) -> None:
        self._left_files.jobs.update(jobs)
        self.survey_soon()

    # --- in the background ------------------------------------------------------------------------------------------

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            await self._poll(nursery)

    async def _poll(self, nursery: trio.Nursery) -> None:
        schedule = Schedule()
        while True:
            await next_tick(FAST_POLL_SECONDS if schedule.is_filling else POLL_SECONDS)
            changes = self._changes()
            is_requested = self._is_requested
            if not schedule.is_due(await self._read_spaces(), changes, now()) and not is_requested:
                continue
            began = time.process_time()
            self._is_requested = False
            try:
                async with self._lock:
                    await self._round(nursery)
            except OSError as error:  # a failing disk must not end the daemon (P10)
                log.warning("disk.not_surveyed", reason=error.strerror, path=str(error.filename))
            schedule.surveyed(await self._read_spaces(), changes, now(), work_seconds=time.process_time() - began)

    def _changes(self) -> tuple[object, ...]:
        """Return a value that changes when the reports are likely to be out of date."""
        node = self._node()
        # A sandbox becomes a result when both its supervision and its assignment have ended, in either order.
        attempts = node.replicas.supervisor.attempts_changed, frozenset(node.replicas.orders())
        # Otherwise every node would open a link to a new leader at once, and the load could cause the next election.
        leader = node.cluster.leader if self._lacks_answer else None
        # The user may link this directory to a larger disk, and the next plan of a model must know that disk.
        weights = len(self._stores.weights.sets), os.path.islink(self._stores.weights.root)
        period = node.cluster.state.policy.retention_seconds
        return attempts, weights, frozenset(node.prefetching.orders), leader, period

    async def _read_spaces(self) -> dict[str, Space]:
        # Another disk may be on a network, and hang. For the data directory alone, a thread would cost more than this.
        return self._spaces() if len(self._paths) == 1 else await self._in_thread(self._spaces)

    def _spaces(self) -> dict[str, Space]:
        found = {}
        for name, path in self._paths.items():
            with suppress(OSError):
                found[name] = space_of(path, self._free_min_bytes)
        return found

    async def _round(self, nursery: trio.Nursery) -> None:
        survey = await self._survey()
        for choose in (_expired, self._for_shortages):
            for _ in range(CHOICES_MAX):
                if not (victims := await self._in_thread(choose, survey)):
                    break
                is_confirmed = await self._in_thread(self._stores.are_as_surveyed, victims)
                if is_confirmed:
                    await self._remove(victims, survey)
                survey = await self._survey()
                if is_confirmed:
                    break
        await self._report(survey)
        await self._announce_shortage()
        if survey.standings is not None:
            nursery.start_soon(self._left_files.check, survey.ended, survey.standings)
        if survey.standings is not None and survey.ended:
            empty = self._empty_jobs
            if empty.is_due() and (asked := await self._in_thread(empty.to_search, survey.ended, survey.standings)):
                nursery.start_soon(empty.report, self._node(), asked)

    async def _discard(self, attempt: AttemptId) -> None:
        async with self._lock:
            await self._in_thread(self._stores.discard, attempt, self._node().replicas.supervisor.live)

    async def _announce_shortage(self) -> None:
        for report in self.reports:
            if report.is_full:
                self._note_shortage(f"has only {format_bytes(report.space.free_bytes)} of free disk space", report)
        if self._shortage and await records.announce_shortage(self._node(), self._shortage):
            self._shortage = ""
            self._shortage_announced_at = now()

    def _note_shortage(self, problem: str, report: Report) -> None:
        if now() >= self._shortage_announced_at + REMINDER_SECONDS:
            self._shortage = f"{self._node().node_name} {problem}, and refuses new work: {report.advice}"

    def _for_shortages(self, survey: _Survey) -> list[Item]:
        victims = []
        for each in survey.file_systems.values():
            with suppress(OSError):
                shortages = space_of(each.path, self._free_min_bytes).shortages()
                victims += budget.choose(each.items, [*shortages, *too_many(survey.ended)], FOR_A_JOB).victims
        return victims

    # --- on request -------------------------------------------------------------------------------------------------

    async def make_room(self, demand: Demand) -> bool:
        """Free room for something that a store is about to write, and return whether it will fit. Raises OSError."""
        if await trio.to_thread.run_sync(fits, demand, abandon_on_cancel=True, limiter=self._quick_threads):
            return True
        async with self._lock:
            for _ in range(CHOICES_MAX):
                survey = await self._survey()
                choice = await self._in_thread(_for_demand, survey, demand)
                if not choice.is_enough and demand.up_to > FOR_A_GUESS:
                    report = await self._in_thread(self._report_beside, survey, demand)
                    self.advice = report.advice
                    if not (demand.is_trial or demand.limits):
                        self._note_shortage(f"needs disk space for {format_bytes(demand.size_bytes)}", report)
                        self.survey_soon()
                if not choice.is_enough or demand.is_trial:
                    return choice.is_enough
                if await self._in_thread(self._stores.are_as_surveyed, choice.victims):
                    self.survey_soon()
                    return await self._remove(choice.victims, survey)
        return False

    def _report_beside(self, survey: _Survey, demand: Demand) -> Report:
        """Raises OSError."""
        return report_of("", space_of(demand.path), _items_beside(survey, demand), self._node().node_name)

    async def expiring(self, expiry_utc: float) -> list[Removal]:
        """Return what a retention period would delete now, the largest first. Raises Unreachable without a leader."""
        async with self._lock:
            survey = await self._survey()
        if self._lacks_answer:
            raise Unreachable("the leader has not answered", hint="try again")
        victims = await self._in_thread(budget.beyond_retention, survey.items(), expiry_utc)
        groups = await self._in_thread(records.grouped, victims, survey.ended, self._stores.weights.sets)
        return sorted((removal for removal, _ in groups), key=lambda each: -each.size_bytes)[:EXPIRING_MAX]

    def make_room_in_thread(self, demand: Demand) -> bool:
        if fits(demand):
            return True
        try:
            return trio.from_thread.run(self.make_room, demand, trio_token=self._token)
        except trio.Cancelled, trio.RunFinishedError:
            return False  # the daemon is stopping

    def is_needed_in_thread(self, attempt: AttemptId) -> bool:
        try:
            return trio.from_thread.run(records.is_needed, self._node(), attempt, trio_token=self._token)
        except trio.Cancelled, trio.RunFinishedError:
            return True  # the daemon is stopping

    async def service_directories(self, jobs: Collection[JobId], used_since_utc: float | None) -> NoteDirectories:
        id = self._node().node_id
        sandboxes = self._stores.sandboxes
        # Not in the thread of the surveys: stateful services wait for this report.
        found = await trio.to_thread.run_sync(
            found_directories, sandboxes, id, jobs, used_since_utc, abandon_on_cancel=True
        )
        return NoteDirectories(node=id, path=str(sandboxes.root), found=tuple(found))

    async def bytes_to_copy(self, attempt: AttemptId) -> int:
        work = self._stores.sandboxes.work(attempt)
        return await trio.to_thread.run_sync(bytes_to_copy, work, abandon_on_cancel=True)

    async def bytes_of_jobs(self, jobs: Collection[JobId]) -> dict[JobId, int]:
        live = self._node().replicas.supervisor.live
        self.survey_soon()  # they are about to be kept, released or given away
        async with self._lock:
            return await self._in_thread(self._stores.bytes_of_jobs, frozenset(jobs), live)

    async def obstacle_to_store(self, size_bytes: int) -> str:
        root = self._stores.sandboxes.root
        reserve_bytes = self._free_min_bytes
        with suppress(OSError):
            path = root if await trio.Path(root).is_dir() else self._stores.data_dir
            demand = Demand(
                path=path, size_bytes=size_bytes, reserve_bytes=reserve_bytes, up_to=FOR_A_JOB, is_trial=True
            )
            if not await self.make_room(demand):
                free = format_bytes(space_of(path).free_bytes)
                reserve = format_bytes(reserve_bytes)
                return f"it has {free} free, must keep {reserve} free, and cannot remove enough ({self.advice})"
        return ""

    async def needed_sandboxes(self) -> list[tuple[EndedSandbox, Need]]:
        return [(sandbox, need) for sandbox, need in await self._sandboxes_with_needs() if need is not None]

    async def pruned_jobs(self) -> list[EndedJob]:
        ended, standings = await self._ended_sandboxes()
        return await self._in_thread(pruned_jobs.unlisted, self._stores.sandboxes, ended, standings)

    async def prune_files(self, query: FilesQuery) -> list[JobFiles]:
        stores = self._stores
        live = self._node().replicas.supervisor.live
        if query.action != "measure":
            whole = [job for job in query.jobs if not (job.kept_tasks or job.is_live)]
            await self._in_thread(pruned_jobs.add, stores.sandboxes, whole)
        attempts = await self._in_thread(stores.sandboxes.attempts_of, {job.id for job in query.jobs})
        kept = {(job.id, task) for job in query.jobs for task in job.kept_tasks}
        attempts = [each for each in attempts if (each.replica.job, each.replica.index) not in kept]
        if services := {job.id for job in query.jobs if job.is_live}:
            unneeded = {each.attempt_id for each, need in await self._sandboxes_with_needs() if need is None}
            attempts = [each for each in attempts if each in unneeded or each.replica.job not in services]
        if not attempts:
            return []
        if query.action != "delete":
            return await self._in_thread(stores.measure_sandboxes, attempts)
        with trio.move_on_after(RELEASE_SECONDS_MAX):
            while await self._in_thread(stores.is_any_in_use, attempts, live):  # noqa: ASYNC110
                await trio.sleep(FAST_POLL_SECONDS)
        async with self._lock:
            log.info("disk.pruning", sandboxes=len(attempts))
            self.survey_soon()
            return await self._in_thread(stores.delete_sandboxes, attempts, live)

    # --- the steps --------------------------------------------------------------------------------------------------

    async def _in_thread[T](self, work: Callable[..., T], *args: object) -> T:
        # A daemon that is stopping does not wait for a walk of the disk.
        return await trio.to_thread.run_sync(work, *args, abandon_on_cancel=True, limiter=self._one_thread)

    async def _ended_sandboxes(self) -> tuple[list[EndedSandbox], Standings]:
        """Raises GpulayerError without a leader."""
        node = self._node()
        async with self._lock:
            ended, _ = await self._in_thread(self._stores.survey_sandboxes, node.replicas.supervisor.live)
        return ended, await standings_of(node, {each.job for each in ended})

    async def _sandboxes_with_needs(self) -> list[tuple[EndedSandbox, Need | None]]:
        ended, standings = await self._ended_sandboxes()
        marked = self._left_files.marked(ended, standings)
        return [(each, need_of(each, standings.jobs.get(each.job))) for each in marked]

    async def _survey(self) -> _Survey:
        node = self._node()
        live = node.replicas.supervisor.live
        ended, others = await self._in_thread(self._stores.survey_sandboxes, live)
        has_weights, has_chunks = await self._in_thread(self._stores.has_weights_and_chunks)
        jobs = await self._in_thread(lambda: {each.job for each in ended})
        needs = await records.needs_of(
            node, jobs | self._left_files.jobs, has_weights=has_weights, has_chunks=has_chunks
        )
        ended = await self._in_thread(self._left_files.marked, ended, needs.standings)
        ended = await self._in_thread(self._empty_jobs.marked, ended, needs.standings)
        lacks_weights = has_weights and needs.weights is None
        lacks_bundles = has_chunks and needs.bundles is None
        self._lacks_answer = needs.standings is None or lacks_weights or lacks_bundles
        running = {id for id in others if id in live}
        kinds = self._arrival_kinds.of(_claims(node), now())
        file_systems = await self._in_thread(self._stores.survey, ended, others, running, needs, kinds)
        self._paths = {each.name: each.path for each in file_systems.values()}
        return _Survey(ended, needs.standings, file_systems, needs.expiry_utc)

    async def _remove(self, victims: list[Item], survey: _Survey) -> bool:
        """Remove the caches, and then the expired results that the leader allows. Return whether that was all."""
        node = self._node()
        live = node.replicas.supervisor.live
        if not await records.may_still_go(node, victims, survey.ended):
            return False
        if caches := [each for each in victims if each.cost is not Cost.RESULT]:
            log.info("disk.freed", items=len(caches), bytes=sum(each.size.bytes for each in caches))
            await self._remove_in_thread(caches, live)
        results = (each for each in victims if each.cost is Cost.RESULT)
        groups = await self._in_thread(records.grouped, results, survey.ended, self._stores.weights.sets)
        for start in range(0, len(groups), REMOVALS_MAX):
            batch = groups[start : start + REMOVALS_MAX]
            if not await records.record(node, tuple(removal for removal, _ in batch)):
                return False
            await self._remove_in_thread([victim for _, group in batch for victim in group], live)
        return True

    async def _remove_in_thread(self, victims: list[Item], live: Container[AttemptId]) -> None:
        sets = self._stores.weights.sets
        await self._in_thread(self._stores.remove, victims, live)
        if self._stores.weights.sets is not sets:
            self._on_report(self.reports)  # the node's record lists its weights

    async def _report(self, survey: _Survey) -> None:
        node_name = self._node().node_name

        def reports() -> tuple[Report, ...]:
            spaces = self._spaces()
            known = (each for each in survey.file_systems.values() if each.name in spaces)
            return tuple(report_of(each.name, spaces[each.name], each.items, node_name) for each in known)

        self.reports = await self._in_thread(reports)
        self._on_report(self.reports)


def _claims(node: NodeFacade) -> Iterator[Claim]:
    statuses = node.replicas.agent.statuses()
    for id, order in node.replicas.orders().items():
        status = statuses.get(id)
        has_started = status is not None and (status.pid is not None or status.last_exit is not None)
        if order.spec.inputs:
            inputs = order.spec.wanted_inputs(id.replica.job)
            yield Claim(inputs.key, has_started, is_for_later_tasks=order.spec.completions is not None)
        if order.assignment.checkpoints:
            yield Claim(arrival_key(id.replica, order.assignment.checkpoints), has_started)


def _expired(survey: _Survey) -> list[Item]:
    return [*budget.expired(survey.items(), time.time()), *budget.beyond_retention(survey.items(), survey.expiry_utc)]


def _items_beside(survey: _Survey, demand: Demand) -> list[Item]:
    """Return the items on the demand's file system. Raises OSError."""
    file_system = survey.file_systems.get(os.stat(demand.path).st_dev)
    return [] if file_system is None else file_system.items


def _for_demand(survey: _Survey, demand: Demand) -> budget.Choice:
    """Raises OSError."""
    lacking = demand.size_bytes + demand.reserve_bytes - space_of(demand.path).free_bytes
    shortage = Shortage(unit="bytes", amount=lacking)
    return budget.choose(_items_beside(survey, demand), [*demand.limits, shortage], demand.up_to)
