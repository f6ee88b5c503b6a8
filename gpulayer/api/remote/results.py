"""Gather one path of every task of a job from the nodes, as the frames that files/collection.py receives.

The leader says which run has each task's result, every node lists its sandboxes of those runs, and then each node in
turn sends its share in one stream.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import TypeAlias

import msgspec
import trio
from msgspec import Struct

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.access import not_own
from gpulayer.api.http.caller import Caller
from gpulayer.api.http.to_leader import ask_leader, ask_node, error_in
from gpulayer.core.results import CollectionPlan, Kept, Source, choose, plan_of
from gpulayer.core.views.resolve import resolve_job
from gpulayer.model import ranges
from gpulayer.model.errors import GpulayerError, NotFound, Refused, Unreachable
from gpulayer.model.ids import AttemptId, JobId, NodeId, ReplicaId
from gpulayer.model.jobs.session import PAYLOAD_BYTES_MAX, Frame, FrameReader, Kind, task_frame
from gpulayer.runtime.process.child_env import without_users_modules
from gpulayer.runtime.process.sandboxes import Sandboxes, has_exited_well
from gpulayer.wire.api.errors import error_from_json
from gpulayer.wire.peer.messages import RequestHead

PLAN_PATH, LIST_PATH, READ_PATH = (f"/v1/local/results/{name}" for name in ("plan", "list", "read"))
# The names of this many sandboxes fit into a request.
TASKS_PER_STREAM_MAX = 20_000
# The text of this many indices fits into a frame.
TASKS_PER_FRAME_MAX = 20_000
NODES_AT_A_TIME_MAX = 32
LIST_SECONDS_MAX = 25.0
KILL_SECONDS_MAX = 5.0
_INHERITED = ("LD_LIBRARY_PATH", "PYTHONPATH", "PYTHONHOME", "LANG", "LC_ALL", "LC_CTYPE")

Emit: TypeAlias = Callable[[list[Frame]], Awaitable[None]]
_threads = trio.CapacityLimiter(2)


class PlanRequest(Struct, frozen=True):
    job: str
    owner: str = ""
    user: str | None = None
    """Set if only the jobs of this user's account may be read."""


class ReadRequest(Struct, frozen=True):
    path: str
    exclude: tuple[str, ...]
    sandboxes: list[str]
    workdirs: dict[str, str]
    """By job id."""
    is_for_its_job: bool = False


def plan_here(node: NodeFacade, asked: PlanRequest) -> CollectionPlan:
    job = resolve_job(node.cluster.state, asked.job, asked.owner)
    if asked.user is not None and not (caller := Caller(role="user", name=asked.user)).may_enter(job):
        raise not_own(caller, job.name, job.owner)
    return plan_of(node.cluster.state, job)


async def find_plan(node: NodeFacade, asked: PlanRequest) -> CollectionPlan:
    if node.cluster.leads:
        return plan_here(node, asked)
    return msgspec.json.decode(await ask_leader(node, _head(PLAN_PATH, asked)), type=CollectionPlan)


async def list_here(node: NodeFacade, jobs: frozenset[JobId]) -> list[Kept]:
    sandboxes = node.replicas.supervisor.sandboxes
    return await trio.to_thread.run_sync(_kept, sandboxes, jobs, limiter=_threads, abandon_on_cancel=True)


def _kept(sandboxes: Sandboxes, jobs: frozenset[JobId]) -> list[Kept]:
    found = []
    for attempt in sandboxes.attempts_of(jobs):
        last = next(reversed(sandboxes.runs(attempt)), None)
        has_succeeded = last is not None and has_exited_well(last) and not last.marker.get("note", {}).get("setup")
        found.append(Kept(attempt.replica.job, attempt.replica.index, attempt.attempt, has_succeeded))
    return found


async def successful_attempts(node: NodeFacade, replica: ReplicaId) -> list[AttemptId]:
    kept, _ = await _list_everywhere(node, frozenset({replica.job}))
    sandboxes = (each for of_node in kept.values() for each in of_node if each.index == replica.index)
    return [AttemptId(replica, each.attempt) for each in sandboxes if each.has_succeeded]


async def read_here(node: NodeFacade, asked: ReadRequest, emit: Emit) -> None:
    """Emit the frames of result_reader.py. Raises Refused if it fails."""
    sandboxes = [(name, asked.workdirs.get(name.partition(".")[0])) for name in asked.sandboxes]
    root = str(node.replicas.supervisor.sandboxes.root)
    request: dict[str, object] = {"root": root, "path": asked.path, "exclude": asked.exclude, "sandboxes": sandboxes}
    request["is_for_its_job"] = asked.is_for_its_job
    try:
        process = await trio.lowlevel.open_process(
            [sys.executable, "-P", "-m", "gpulayer.api.remote.result_reader"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            cwd="/",
            env=without_users_modules({name: os.environ[name] for name in _INHERITED if name in os.environ}),
            start_new_session=True,
        )
    except OSError as error:
        raise Refused(f"cannot start the copy: {error.strerror}", hint="check the node's limits") from error
    assert process.stdin is not None
    assert process.stdout is not None
    reader = FrameReader()
    try:
        async with process.stdout:
            async with process.stdin:
                with suppress(trio.BrokenResourceError):
                    await process.stdin.send_all(json.dumps(request).encode())
            while data := await process.stdout.receive_some(PAYLOAD_BYTES_MAX):
                await emit(reader.feed(bytes(data)))
        if await process.wait():
            raise Refused("the process that read the files was killed", hint="copy them again")
    finally:
        process.kill()
        with trio.move_on_after(KILL_SECONDS_MAX, shield=True):
            await process.wait()


async def collect(
    node: NodeFacade,
    plan: CollectionPlan,
    path: str,
    emit: Emit,
    *,
    exclude: tuple[str, ...] = (),
    present: Mapping[str, ranges.Ranges] | None = None,
    any_outcome: bool = False,
) -> None:
    """Emit a tree or a problem for every task, except those that the receiver has from the same job."""
    wanted = {index: run for run in plan.runs for index in ranges.members(run.succeeded)}
    total = len(wanted) + ranges.count(plan.unsuccessful)
    had = {index for index, run in wanted.items() if ranges.contains((present or {}).get(run.job, ()), index)}
    jobs = {run.job: ranges.formatted(run.succeeded)[:200] for run in plan.runs if run.succeeded}
    await emit([Frame.of(Kind.PLAN, {"name": plan.name, "tasks": total, "present": len(had), "jobs": jobs})])
    kept, silent = await _list_everywhere(node, frozenset(run.job for run in plan.runs))
    chosen = choose(plan, kept, any_outcome=any_outcome)
    if any_outcome:  # a failed task on a silent node is worth waiting for
        placed = plan.runs[0].placed
        wanted = {index: plan.runs[0] for index in placed if placed[index][1] in silent} | wanted
    unsuccessful = (index for index in ranges.members(plan.unsuccessful) if index not in chosen and index not in wanted)
    await _report(emit, unsuccessful, "no attempt has succeeded", "unsuccessful")
    lost = defaultdict(list)
    for index in wanted.keys() - chosen.keys() - had:
        last = wanted[index].placed.get(index)
        lost[tuple(why for id, why in silent.items() if last is None or last[1] == id)].append(index)
    for whys, indices in lost.items():
        problem = f"no reachable node has the sandbox ({'; '.join(whys[:3]) or 'it has expired'})"
        await _report(emit, indices, problem, "unreachable" if whys else "expired")
    by_node = defaultdict(list)
    for index in sorted(chosen.keys() - had):
        by_node[chosen[index].node].append(chosen[index])
    for holder, sources in by_node.items():
        for start in range(0, len(sources), TASKS_PER_STREAM_MAX):
            await _read(node, holder, sources[start : start + TASKS_PER_STREAM_MAX], path, exclude, emit)


async def _list_everywhere(
    node: NodeFacade, jobs: frozenset[JobId]
) -> tuple[dict[NodeId, list[Kept]], dict[NodeId, str]]:
    """Return the sandboxes of the nodes that respond, and the problem of each other node."""
    kept = {node.node_id: await list_here(node, jobs)}
    silent = {}
    limit = trio.CapacityLimiter(NODES_AT_A_TIME_MAX)

    async def ask(other: NodeId, name: str) -> None:
        async with limit:
            try:
                with trio.fail_after(LIST_SECONDS_MAX):
                    answer = await ask_node(node.peers, other, _head(LIST_PATH, jobs))
                kept[other] = msgspec.json.decode(answer, type=list[Kept])
            except NotFound:
                silent[other] = f"{name} runs an older release"
            except (GpulayerError, trio.TooSlowError, msgspec.DecodeError):
                silent[other] = f"{name} does not respond"

    async with trio.open_nursery() as nursery:
        for seen in node.peers.table().nodes.values():
            if seen.id != node.node_id and seen.state in ("alive", "suspect"):
                nursery.start_soon(ask, seen.id, seen.name)
            elif seen.id != node.node_id and seen.state != "left":
                silent[seen.id] = f"{seen.name} is {seen.state_text}"
    return kept, silent


async def _read(
    node: NodeFacade, holder: NodeId, sources: list[Source], path: str, exclude: tuple[str, ...], emit: Emit
) -> None:
    """Emit one node's stream. If it breaks, report the tasks that it has not finished."""
    workdirs: dict[str, str] = {each.attempt.replica.job: each.workdir for each in sources if each.workdir}
    asked = ReadRequest(path, exclude, [str(each.attempt) for each in sources], workdirs)
    finished = 0
    is_emitting = False

    async def counted(frames: list[Frame]) -> None:
        nonlocal finished, is_emitting
        ends = (each.kind == Kind.EOF or (each.kind == Kind.TASK and each.fields(problem=str)[0]) for each in frames)
        finished = finished + sum(map(bool, ends))
        is_emitting = True
        await emit(frames)
        is_emitting = False

    try:
        await read_from(node, holder, asked, counted)
    except GpulayerError as error:
        if is_emitting:
            raise
        seen = node.peers.table().nodes.get(holder)
        problem = f"the copy from {seen.name if seen else holder} broke off: {error.message}"
        await _report(emit, (each.attempt.replica.index for each in sources[finished:]), problem, "unreachable")


async def read_from(node: NodeFacade, holder: NodeId, asked: ReadRequest, emit: Emit) -> None:
    await (read_here if holder == node.node_id else partial(_read_there, holder))(node, asked, emit)


async def _read_there(holder: NodeId, node: NodeFacade, asked: ReadRequest, emit: Emit) -> None:
    reader = FrameReader()
    async with node.peers.ask(holder, _head(READ_PATH, asked, is_duplex=True)) as answer:
        if answer.status != 200:
            raise error_in(b"".join([part async for part in answer.parts()]), answer.status)
        async for part in answer.parts():
            frames = reader.feed(part)
            await emit([each for each in frames if each.kind not in (Kind.ACK, Kind.END)])
            if end := next((each for each in frames if each.kind == Kind.END), None):
                if "error" in (result := json.loads(end.payload)):
                    raise error_from_json(result["error"], result["status"])
                return
    raise Unreachable("the stream ended early")


async def _report(emit: Emit, indices: Iterable[int], problem: str, code: str) -> None:
    listed = sorted(indices)
    for start in range(0, len(listed), TASKS_PER_FRAME_MAX):
        tasks = ranges.formatted(ranges.of(listed[start : start + TASKS_PER_FRAME_MAX]))
        await emit([task_frame(tasks, problem=problem, code=code)])


def _head(path: str, body: object, *, is_duplex: bool = False) -> RequestHead:
    headers = (("content-type", "application/json"),)
    content = msgspec.json.encode(body) + b"\n"
    return RequestHead(
        method="POST", path=path, query="", headers=headers, role="node", body=content, is_duplex=is_duplex
    )
