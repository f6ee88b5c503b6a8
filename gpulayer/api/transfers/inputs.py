"""Bring the results that a job names with `--after JOB:PATH` to a node once, and give each attempt its own copy.

Their arrival (runtime/storage/arrivals.py) has:

    tree/JOB/[INDEX/]PATH  the tasks that are complete
    N/finished             for the Nth input, a line for each of them
    N/JOB.INDEX/           the task that is on its way
    complete               the summary, once everything is here
"""

import json
import os
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

import msgspec
import trio
from msgspec.structs import replace

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.transfers.result_gathering import PlanRequest, collect, find_plan
from gpulayer.api.transfers.result_streams import Sink
from gpulayer.core.cluster.jobs.job_warnings import TEXTS_PER_CODE_MAX
from gpulayer.core.disk.ranks import FOR_A_GUESS, FOR_A_TRANSFER, Cost
from gpulayer.core.results import CollectionPlan
from gpulayer.files.transfers.tree_copy import explained, name_of
from gpulayer.files.transfers.tree_receiver import SKIPPED_LISTED_MAX, TreeReceiver, held_in
from gpulayer.model import ranges
from gpulayer.model.errors import GpulayerError, NotFound, Unreachable
from gpulayer.model.jobs.files.inputs import Input, InputNotes, WantedInputs
from gpulayer.model.jobs.files.weight_sources import Authors
from gpulayer.model.jobs.replicas.session import Frame, Kind
from gpulayer.model.meter import Meter
from gpulayer.runtime.storage.arrivals import Arrival
from gpulayer.runtime.storage.tree_clone import clone_tree
from gpulayer.wire.api.fields import Json

# Each copy takes a process on the nodes that it reads.
_copies = trio.CapacityLimiter(16)
# --after-any leaves out a failed task that has no such files, but not one whose files cannot be copied.
_ABSENT = ("no_path", "unsuccessful", "expired")


class _Finished(NamedTuple):
    """One task of one input."""

    job: str
    task: int
    size: int
    skipped: list[str]
    warning: str = ""
    authors: Json | None = None


class _Summary(NamedTuple):
    size: int
    skipped: list[str]
    warnings: Sequence[str] = ()


async def provide_inputs(
    node: NodeFacade, wanted: WantedInputs, directory: Path | None, meter: Meter, *, is_a_guess: bool = False
) -> InputNotes:
    """Write DIRECTORY/JOB/[INDEX/]PATH. Without a directory, only fetch.

    Raises GpulayerError, and Unreachable if another try may succeed.
    """
    store = node.restorer.store
    has_room = partial(store.has_room_to_restore, up_to=FOR_A_GUESS) if is_a_guess else store.has_room_for_attempt
    has_room_for_both = partial(store.has_room_to_restore, up_to=FOR_A_TRANSFER)
    async with store.arrivals.taken(wanted.key, meter) as arrival:
        with explained("write", str(arrival.path)):
            summary = await trio.to_thread.run_sync(_summary_in, arrival)
            summary = summary or await _fetch(node, wanted, arrival, has_room)
            if directory is not None:
                keeps = wanted.is_shared and await trio.to_thread.run_sync(has_room_for_both, summary.size)
                meter.become(Meter(total_bytes=summary.size))
                await trio.to_thread.run_sync(_give_copy if keeps else _give_away, arrival, directory)
    return InputNotes(summary.skipped, list(summary.warnings))


def _summary_in(arrival: Arrival) -> _Summary | None:
    arrival.prepare()
    (arrival.path / "tree").mkdir(exist_ok=True)
    with suppress(FileNotFoundError, ValueError):
        return _Summary(*json.loads((arrival.path / "complete").read_bytes()))
    return None


def _give_copy(arrival: Arrival, directory: Path) -> None:
    def on_bytes(count: int) -> None:
        trio.from_thread.check_cancelled()
        arrival.meter.add(count)

    clone_tree(arrival.path / "tree", directory, on_bytes)


def _give_away(arrival: Arrival, directory: Path) -> None:
    # The records go first, so that they never describe files which have left.
    for record in (arrival.path / "complete", *arrival.path.glob("[0-9]*/finished")):
        record.unlink()
    (arrival.path / "tree").rename(directory)
    arrival.remove()


async def _fetch(node: NodeFacade, wanted: WantedInputs, arrival: Arrival, has_room: Callable[[int], bool]) -> _Summary:
    size = 0
    skipped: list[str] = []
    warnings: list[str] = []
    for number, each in enumerate(wanted.inputs):
        if any(other.job == each.job and _contains(other.path, each.path) for other in wanted.inputs if other != each):
            continue
        any_outcome = each.job not in wanted.successful
        try:
            async with _copies:
                plan = await find_plan(node, PlanRequest(each.job, user=wanted.user))
                runs = (replace(run, end=run.end and replace(run.end, is_read_as_input=True)) for run in plan.runs)
                plan = replace(plan, runs=tuple(runs))
                receiver = _InputReceiver(arrival, number, each, plan, any_outcome, has_room)
                await _receive(node, receiver)
        except GpulayerError as error:
            message = f"cannot copy {each.name}:{each.path} to {node.node_name}: {error.message}"
            raise type(error)(message, hint=error.hint, code=error.code) from error
        size += sum(task.size for task in receiver.finished.values())
        paths = sorted({path for task in receiver.finished.values() for path in task.skipped})
        skipped += [f"{each.name}:{path}" for path in paths[:SKIPPED_LISTED_MAX]]
        warnings += receiver.warnings()
    summary = _Summary(size, skipped, warnings)
    await trio.to_thread.run_sync((arrival.path / "complete").write_text, json.dumps(summary))
    return summary


async def fetch_one_result(
    node: NodeFacade, arrival: Arrival, wanted: Input, plan: CollectionPlan, exclude: tuple[str, ...], up_to: Cost
) -> tuple[Path, InputNotes, Authors]:
    """Copy a path of a plan's only task into an arrival. Return the copy, what to say about it, and who wrote it."""
    await trio.to_thread.run_sync(arrival.prepare)
    # The copy must leave the disk's reserve. On a low disk, the leader could not even record why its job waits.
    has_room = partial(node.restorer.store.has_room_to_restore, up_to=up_to)
    receiver = _InputReceiver(arrival, 0, wanted, plan, False, has_room)
    await _receive(node, receiver, exclude)
    skipped = [path for task in receiver.finished.values() for path in task.skipped]
    authors = next((task.authors for task in receiver.finished.values() if task.authors), {})
    copy = arrival.path / "tree" / wanted.name / wanted.path
    return copy, InputNotes(skipped, receiver.warnings()), msgspec.convert(authors, Authors)


def _contains(outer: str, inner: str) -> bool:
    return outer == "." or inner.startswith(f"{outer}/")


async def _receive(node: NodeFacade, receiver: _InputReceiver, exclude: tuple[str, ...] = ()) -> None:
    try:
        sink = await trio.to_thread.run_sync(receiver.resume)
        path = receiver.wanted.path
        await collect(
            node,
            receiver.plan,
            path,
            sink,
            exclude=exclude,
            present=receiver.present(),
            any_outcome=receiver.any_outcome,
        )
    finally:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(receiver.close)


class _InputReceiver:
    """Writes the tasks of one input. Blocks."""

    def __init__(
        self,
        arrival: Arrival,
        number: int,
        wanted: Input,
        plan: CollectionPlan,
        any_outcome: bool,
        has_room: Callable[[int], bool],
    ) -> None:
        self.wanted = wanted
        self.plan = plan
        self.any_outcome = any_outcome
        self.finished: dict[int, _Finished] = {}
        self._arrival = arrival
        self._has_room = has_room
        self._parts = arrival.path / str(number)
        self._passed = deque[int]()
        self._current: tuple[str, int, TreeReceiver] | None = None
        self._tasks = 0
        self._finished_bytes = 0

    def resume(self) -> Sink:
        self._parts.mkdir(exist_ok=True)
        (self._parts / "finished").touch()
        for line in (self._parts / "finished").read_bytes().splitlines():
            with suppress(ValueError):  # a full disk has cut it off
                task = _Finished(*json.loads(line))
                self.finished[task.task] = task
        self._finished_bytes = sum(task.size for task in self.finished.values())
        self._arrival.meter.total_bytes += self._finished_bytes
        self._arrival.meter.add_resumed(self._finished_bytes)
        held = {each.name: held_in(str(each)) for each in self._parts.iterdir() if each.is_dir()}
        return Sink(self._take, held, self._passed)

    def present(self) -> dict[str, ranges.Ranges]:
        tasks = self.finished.values()
        return {run.job: ranges.of(each.task for each in tasks if each.job == run.job) for run in self.plan.runs}

    def warnings(self) -> list[str]:
        return sorted({task.warning for task in self.finished.values() if task.warning})[:TEXTS_PER_CODE_MAX]

    def close(self) -> None:
        if self._current is not None:
            self._current[2].close()
            self._current = None

    def _take(self, frames: list[Frame]) -> None:
        for frame in frames:
            if frame.kind == Kind.PLAN:
                (self._tasks,) = frame.fields(tasks=int)
            elif frame.kind == Kind.TASK:
                self._begin(*frame.fields(tasks=str, job=str, problem=str, code=str))
            elif self._current is not None and self._current[2].take(frame):
                self._finish(*self._current, frame)

    def _begin(self, tasks: str, job: str, problem: str, code: str) -> None:
        self.close()
        index = ranges.parsed(tasks)[0]
        if problem and self.any_outcome and ranges.contains(self.plan.unsuccessful, index) and code in _ABSENT:
            return
        if problem or all(run.job != job for run in self.plan.runs):
            text = problem if self.plan.is_single else f"task {tasks[:200]}: {problem}"
            hint = f"see `gpulayer job status {self.wanted.job}`"
            raise (Unreachable if code == "unreachable" else NotFound)(text, hint=hint)
        task = self._arrival.path / "tree" / self.wanted.name / ("" if self.plan.is_single else str(index))
        parent = task / os.path.dirname(self.wanted.path)
        with explained("write", str(parent)):
            parent.mkdir(parents=True, exist_ok=True)
        tree = TreeReceiver(
            str(parent),
            name=name_of(self.wanted.path),
            resumes_in=str(self._parts / f"{job}.{index}"),
            meter=self._arrival.meter,
            has_room=self._has_room,
            passed=self._passed,
        )
        self._current = job, index, tree
        later_tasks = max(0, self._tasks - len(self.finished) - 1)
        self._arrival.meter.expected_bytes = later_tasks * self._finished_bytes // max(1, len(self.finished))

    def _finish(self, job: str, index: int, tree: TreeReceiver, eof: Frame) -> None:
        authors = json.loads(eof.payload).get("authors") if eof.payload else None
        self.finished[index] = _Finished(job, index, tree.size, tree.skipped, tree.warning, authors)
        self._finished_bytes += tree.size
        with explained("write", str(self._parts)), open(self._parts / "finished", "a") as file:
            file.write(f"\n{json.dumps(self.finished[index])}")
