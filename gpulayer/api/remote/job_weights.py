"""On the node that has a job's results: store one path of them as weights."""

from __future__ import annotations

import re
from functools import partial

import trio
from msgspec.structs import replace

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.remote.inputs import fetch_one_result
from gpulayer.api.remote.results import PlanRequest, find_plan
from gpulayer.files.tree_copy import explained
from gpulayer.model import ranges
from gpulayer.model.errors import InvalidRequest, NotFound
from gpulayer.model.jobs.inputs import Input
from gpulayer.model.meter import Meter
from gpulayer.model.trees.job_paths import JobPath, parse_job_path
from gpulayer.model.trees.weights import key_of
from gpulayer.wire.peer.weights import ImportOrder, ImportReport

# What Trainer, Accelerate and DeepSpeed save in order to resume. It is not even read.
_TRAINING_STATE = ("checkpoint-*[0-9]", "global_step*[0-9]", "optimizer*.pt", "optimizer*.bin", "optimizer_[0-9]")


async def follow_import(node: NodeFacade, order: ImportOrder) -> ImportReport:
    return await node.weight_imports.follow(order, partial(_import, node, order))


async def _import(node: NodeFacade, order: ImportOrder) -> ImportReport:
    source = parse_job_path(order.reference)
    index = source.replica or 0
    plan = await find_plan(node, PlanRequest(source.job, user=order.user))
    runs = [replace(run, succeeded=ranges.of([index])) for run in plan.runs if ranges.contains(run.succeeded, index)]
    if not runs:
        raise NotFound(f"task {index} has not succeeded", hint=f"see `gpulayer job status {source.job}`")
    plan = replace(plan, is_single=True, runs=tuple(runs), unsuccessful=())
    wanted = Input(name=plan.name, path=source.path, job=source.job)
    key = f"{order.waiting_job}.weights-{key_of(repr(order))}"
    async with node.restorer.store.arrivals.taken(key, Meter()) as arrival:
        with explained("write", str(arrival.path)):
            copy, notes = await fetch_one_result(node, arrival, wanted, plan, _TRAINING_STATE if order.is_model else ())
            try:
                return replace(await node.weight_imports.store(order, copy), warnings=tuple(notes.warnings))
            except InvalidRequest as error:
                error.hint = _hint_of_checkpoints(source, plan.name, notes.skipped) or error.hint
                raise
            finally:
                with trio.CancelScope(shield=True):
                    await trio.to_thread.run_sync(arrival.remove)


def _hint_of_checkpoints(source: JobPath, job_name: str, skipped: list[str]) -> str:
    steps = [found[1] for path in skipped if (found := re.fullmatch(r"(?:[^/]*/)?checkpoint-([0-9]+)", path))]
    if not steps:
        return ""
    example = f"{source.shown(job_name)}/checkpoint-{max(steps, key=int)}"
    return f"call trainer.save_model() after the training, or name a checkpoint, such as {example}"
