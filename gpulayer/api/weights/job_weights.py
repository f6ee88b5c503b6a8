"""On the node that has a job's results: store one path of them as weights."""

import os
import posixpath
import re
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

import trio
from msgspec.structs import replace

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.peer_calls import peer_call
from gpulayer.api.transfers.inputs import fetch_one_result
from gpulayer.api.transfers.result_gathering import PlanRequest, find_plan
from gpulayer.core.disk.ranks import FOR_A_TRANSFER
from gpulayer.core.results import CollectionPlan
from gpulayer.files.serving.model_traits import is_of_tokenizer
from gpulayer.files.transfers.tree_copy import explained, is_excluded
from gpulayer.files.weights.training_checkpoints import STATE_FILE, candidates_in, lacks_final_model, none_is_usable
from gpulayer.model import ranges
from gpulayer.model.errors import InvalidRequest, NotFound, escaped
from gpulayer.model.jobs.files.inputs import Input
from gpulayer.model.jobs.files.weight_sources import Authors
from gpulayer.model.meter import Meter
from gpulayer.model.trees.job_paths import parse_job_path
from gpulayer.model.trees.ways import INPUT, left_out_text
from gpulayer.model.trees.weights import key_of
from gpulayer.runtime.weights.imports import remove_stray_links
from gpulayer.wire.peer.weights import ImportOrder, ImportReport

# What Trainer, Accelerate and DeepSpeed save in order to resume. It is not even read.
_OPTIMIZER_STATE = ("global_step*[0-9]", "optimizer*.pt", "optimizer*.bin", "optimizer_[0-9]")
_TRAINING_STATE = ("checkpoint-*[0-9]", *_OPTIMIZER_STATE)
# A copy can only exclude. These match each name in a subdirectory that departs from the state file's at some letter.
_BESIDE_STATE_FILES = tuple(f"*/{STATE_FILE[:at]}[!{letter}]*" for at, letter in enumerate(STATE_FILE))
_CONFIG_BYTES_MAX = 2**20
_PART_NUMBER = re.compile(r"-[0-9]+-of-")


class _Copy(NamedTuple):
    path: Path
    warnings: tuple[str, ...]
    authors: Authors
    notes: tuple[str, ...]


@peer_call("weight-imports")
async def follow_import(node: NodeFacade, order: ImportOrder) -> ImportReport:
    return await node.weight_imports.follow(order, partial(_import, node, order))


async def _import(node: NodeFacade, order: ImportOrder) -> ImportReport:
    source = parse_job_path(order.reference)
    index = source.replica or 0
    plan = await find_plan(node, PlanRequest(source.job, user=order.user))
    runs = [replace(run, succeeded=ranges.of([index])) for run in plan.runs if ranges.contains(run.succeeded, index)]
    if not runs:
        raise NotFound(f"task {index} has not succeeded", hint=f"see `gpulayer job status {source.job}`")
    runs = [replace(run, end=run.end and replace(run.end, is_read_as_weights=True)) for run in runs]
    plan = replace(plan, is_single=True, runs=tuple(runs), unsuccessful=())
    importer = _Importer(node, order, plan)
    async with importer.copy_of(source.path, _TRAINING_STATE if order.is_model else ()) as copy:
        try:
            return await importer.store(copy)
        except InvalidRequest:
            if not order.is_model or not await trio.to_thread.run_sync(lacks_final_model, copy.path):
                raise
            if (report := await importer.store_a_checkpoint()) is not None:
                return report
            importer.require_no_model_elsewhere(copy.authors)
            raise


class _Importer:
    def __init__(self, node: NodeFacade, order: ImportOrder, plan: CollectionPlan) -> None:
        self._node = node
        self._order = order
        self._plan = plan
        self._source = parse_job_path(order.reference)

    async def store(self, copy: _Copy) -> ImportReport:
        authors = copy.authors
        has_own = bool(authors.own_models if self._order.is_model else authors.own)
        report = await self._node.weight_imports.store(self._order, copy.path)
        report = replace(report, warnings=copy.warnings, notes=copy.notes, writer=None if has_own else authors.writer)
        return replace(report, received_model=self._received_model(authors) if has_own else "")

    def _received_model(self, authors: Authors) -> str:
        writer = authors.writer
        return self._source._replace(replica=writer.task).shown(writer.name) if writer and writer.job else ""

    def require_no_model_elsewhere(self, authors: Authors) -> None:
        """Raise InvalidRequest if the received model was left out for one in another directory."""
        if not authors.own_models or not authors.received:
            return
        path = posixpath.normpath(posixpath.join(self._source.path, posixpath.dirname(authors.own_models[0])))
        own = self._source._replace(path=path).shown(self._plan.name)
        other = self._received_model(authors) or f"the file {authors.received[0]}"
        message = f"the job has written {own}, and not {other}, which was there before it started"
        raise InvalidRequest(escaped(message), hint=escaped(f"name the one that you mean, as in: gpulayer serve {own}"))

    async def _store(self, path: str, *, tokenizer_from: Path) -> ImportReport:
        async with self.copy_of(path, _TRAINING_STATE) as copy:
            await trio.to_thread.run_sync(_add_tokenizer, tokenizer_from, copy.path)
            return await self.store(copy)

    async def store_a_checkpoint(self) -> ImportReport | None:
        """Return None if the path has no checkpoints. Raises InvalidRequest if none is usable."""
        source = self._source
        problems: list[str] = []
        async with self.copy_of(source.path, (*_BESIDE_STATE_FILES, *_OPTIMIZER_STATE)) as (outline, *_):
            await trio.to_thread.run_sync(remove_stray_links, outline)
            for candidate in await trio.to_thread.run_sync(candidates_in, outline):
                path = posixpath.normpath(f"{source.path}/{candidate.name}")
                try:
                    report = await self._store(path, tokenizer_from=outline)
                except InvalidRequest as error:
                    problems.append(f"{candidate.name} is unusable: {error.message}")
                else:
                    choice = candidate.note(source.shown(self._plan.name), problems)
                    return replace(report, path=path, notes=(choice, *report.notes))
        if problems:
            raise none_is_usable(problems)
        return None

    @asynccontextmanager
    async def copy_of(self, path: str, exclude: tuple[str, ...]) -> AsyncIterator[_Copy]:
        """Yield a private copy. One that is interrupted stays, so that it can resume."""
        node = self._node
        wanted = Input(name=self._plan.name, path=path, job=self._source.job)
        key = f"{self._order.waiting_job}.weights-{key_of(repr((self._order, path, exclude)))}"
        async with node.restorer.store.arrivals.taken(key, Meter()) as arrival:
            with explained("write", str(arrival.path)):
                copy, notes, authors = await fetch_one_result(
                    node, arrival, wanted, self._plan, exclude, FOR_A_TRANSFER
                )
                try:
                    if self._order.is_model and await trio.to_thread.run_sync(_has_own_model, copy, authors):
                        await trio.to_thread.run_sync(_remove_received_models, copy, authors)
                    lacking = [each for each in notes.skipped if not is_excluded(each.partition("/")[2], exclude)]
                    said = (left_out_text(INPUT, lacking),) if lacking else ()
                    yield _Copy(copy, tuple(notes.warnings), authors, said)
                finally:
                    with trio.CancelScope(shield=True):
                        await trio.to_thread.run_sync(arrival.remove)


def _has_own_model(copy: Path, authors: Authors) -> bool:
    directories = {posixpath.dirname(path) for path in authors.own_models}
    return any(not directory or not _is_part_of_model(copy, directory) for directory in directories)


def _is_part_of_model(copy: Path, directory: str) -> bool:
    """A directory such as 2_Dense/ has weights, but its configuration names no model. The copy lacks checkpoints."""
    config = (copy / directory / "config.json").resolve()
    # The job decides these paths, and may have left links.
    if not config.is_relative_to(copy.resolve()) or not config.is_file():
        return False
    with config.open("rb") as file:
        return not re.search(b'"(model_type|architectures)"', file.read(_CONFIG_BYTES_MAX))


def _remove_received_models(copy: Path, authors: Authors) -> None:
    """Leave only the job's own weights to choose from. The job decides these paths, so they only select entries."""
    # A job may have rewritten only some parts of a model.
    own_models = {_PART_NUMBER.sub("", path) for path in authors.own_models}
    received = {path.partition("/")[0] for path in authors.received if _PART_NUMBER.sub("", path) not in own_models}
    received -= {path.partition("/")[0] for path in authors.own_models}
    entries = list(copy.iterdir()) if received else []
    for entry in (each for each in entries if each.name in received):
        if entry.is_symlink() or entry.is_file():
            entry.unlink()
        elif entry.name.startswith("checkpoint-"):
            shutil.rmtree(entry)


def _add_tokenizer(output: Path, checkpoint: Path) -> None:
    """Trainer saves a tokenizer in a checkpoint only if it was given one, and a script may save it beside them."""
    remove_stray_links(checkpoint)
    present = os.listdir(checkpoint)
    if any(map(is_of_tokenizer, present)):
        return
    for file in output.iterdir():
        belongs = is_of_tokenizer(file.name) or file.name.startswith(("chat_template.", "merges.txt"))
        if belongs and file.is_file() and file.name not in present:
            shutil.copyfile(file, checkpoint / file.name)
