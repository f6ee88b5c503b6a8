"""Fill an attempt's checkpoint directory from its previous sandbox or a copy, on this node or another.

For example, a training is preempted on gpu1, and its next attempt starts on gpu2. A `Saved` says where its files are:
in the old sandbox on gpu1, or in a *copy*, which is a spare on a second node. `Restorer.restore` opens that *source*,
which offers its entries without the unfinished saves (core/replica/unfinished_saves.py). If those entries lack a save,
or the source is unusable, the copy is tried. A `Report` collects the lines for the replica's log.

An *attempt* is one placement of a replica, and its *sandbox* is its directory. A *save* is one checkpoint within the
checkpoint directory, such as `step_300`. `settled()` returns a source's entries without the unfinished saves. A *gang*
is a batch job with one replica, or *rank*, on each of several nodes. `fetch` transfers files ahead of a restore, into
an *arrival* that the restore then uses. `is_a_guess` marks a mere prefetch, which may evict only unused files.

Each rank of a gang also gets the files of rank 0 that it lacks (core/replica/checkpoint_files.py).
"""

import os
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import PurePosixPath

import trio

from gpulayer.core.disk.ranks import FOR_A_GUESS, FOR_A_JOB
from gpulayer.core.replica.checkpoint_files import CheckpointEntry, for_rank
from gpulayer.core.replica.messages import Order
from gpulayer.core.replica.unfinished_saves import Settled
from gpulayer.model.ids import NodeId, ReplicaId
from gpulayer.model.jobs.replicas.replica import Saved, SetAside
from gpulayer.model.meter import Meter
from gpulayer.model.reasons.checkpoints import CHECKPOINT_LOST, CHECKPOINT_UNAVAILABLE
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.reasons.starts import BAD_WORKDIR
from gpulayer.model.trees.ways import CHECKPOINT, left_out_text
from gpulayer.model.units import counted, format_bytes, format_duration
from gpulayer.runtime.checkpoints import transfer
from gpulayer.runtime.checkpoints.sources import Sources, Unusable
from gpulayer.runtime.checkpoints.store import CheckpointStore, Name, stored_name
from gpulayer.runtime.checkpoints.transfer import MISSING
from gpulayer.runtime.checkpoints.tree import Changed, NewTree
from gpulayer.runtime.net.blob_links import BlobLinks

FIRST_RANK_POLL_SECONDS = 0.05


@dataclass(slots=True)
class Report:
    """What a restore has to tell."""

    lines: list[str]
    """For the attempt's log."""
    set_aside: SetAside | None = None

    def note_set_aside(self, replica: ReplicaId, saved: Saved, paths: Sequence[bytes]) -> None:
        names = tuple(each.decode(errors="replace")[-120:] for each in paths[: transfer.NAMES_MAX])
        aside = SetAside(job=saved.job or replica.job, replica=replica.index, attempt=saved.attempt, paths=names)
        self.lines.append(f"checkpoint: the files that were not restored are set aside: {aside.command}")
        self.set_aside = aside if names else None


@dataclass(frozen=True, slots=True)
class Restorer:
    store: CheckpointStore
    links: BlobLinks
    node: NodeId
    name_of: Callable[[NodeId], str]
    is_up: Callable[[NodeId], bool]
    """False for a node whose host is known to be gone, which is not worth waiting for."""

    def sources(self) -> Sources:
        return Sources(self.store, self.links, self.node, self.is_up, FOR_A_JOB)

    async def fetch(
        self,
        replica: ReplicaId,
        places: Sequence[Saved],
        first_rank: Saved | None,
        meter: Meter,
        *,
        is_a_guess: bool = False,
    ) -> bool:
        """Bring here what a restore will most likely need, and return whether that has worked."""
        async with self.store.arrivals.taken(arrival_key(replica, places), meter) as arrival:
            sources = replace(
                self.sources(), arrival=arrival, is_ahead=True, up_to=FOR_A_GUESS if is_a_guess else FOR_A_JOB
            )

            async def fill() -> None:
                async with sources.opened(replica, places[0]) as source:
                    own = source.offer.settled().entries
                    await source.fill(None, own)
                if first_rank is not None:
                    async with sources.opened(ReplicaId(replica.job, 0), first_rank) as source:
                        await source.fill(None, for_rank(own, source.offer.settled().entries)[1])

            with suppress(Unusable, OSError):
                await sources.despite_interruptions(fill)
                return True
        return False

    async def wait_for_first_rank(self, order: Order) -> None:
        """Wait until rank 0 has its checkpoint. While `restore` waits for that, this node refuses a drain's copy."""
        with suppress(Unusable):  # `restore` reports it
            await _Choice(self.sources(), self.name_of).first_rank(order)

    async def restore(self, order: Order, owner: tuple[int, int] | None, report: Report, meter: Meter) -> Reason | None:
        """Return why the attempt cannot start on this node, or None."""
        own = order.assignment
        if await trio.to_thread.run_sync(self.store.has, Name(own.id)):
            return None
        if not own.checkpoints:
            return await self._restore(order, owner, report, self.sources())
        async with self.store.arrivals.taken(arrival_key(own.replica, own.checkpoints), meter) as arrival:
            if failure := await self._restore(order, owner, report, replace(self.sources(), arrival=arrival)):
                return failure
            self.store.note_fetched(stored_name(own.replica, own.checkpoints[0]).attempt)
            with suppress(OSError):  # the sweep tries again
                await trio.to_thread.run_sync(arrival.remove)
        return None

    async def _restore(
        self, order: Order, owner: tuple[int, int] | None, report: Report, sources: Sources
    ) -> Reason | None:
        own = order.assignment
        path = str(PurePosixPath(order.spec.checkpoint or ""))
        choice = _Choice(sources, self.name_of)
        tree = None
        entries = list[CheckpointEntry]()
        added = list[CheckpointEntry]()
        try:
            if own.checkpoints:
                tree = await trio.to_thread.run_sync(self.store.new_directory, own.id, owner)
                of_rank_0 = await choice.first_rank(order)
                found = await choice.own_files(order, tree, of_rank_0, report)
                if isinstance(found, Reason):
                    return found
                entries = found
                if own.first_rank is not None:
                    added = await choice.add_first_rank(order, tree, entries)
            await trio.to_thread.run_sync(self.store.install, own.id, path, owner, tree)
            await trio.to_thread.run_sync(self.store.mark_restored, own.id, path, {each.path for each in added}, tree)
        except Unusable as error:
            return CHECKPOINT_UNAVAILABLE.reason(f"cannot get the checkpoint of rank 0: {error}")
        except (OSError, Changed) as error:
            why = error.strerror if isinstance(error, OSError) else transfer.BUSY
            kind = CHECKPOINT_UNAVAILABLE if own.checkpoints else BAD_WORKDIR
            text = f"cannot store the checkpoint {path} on {self.name_of(self.node)}: {why}"
            hint = "the bundle has a link or a file in its place; list that in .gpulayerignore"
            return kind.reason(text, hint=hint if isinstance(error, NotADirectoryError) else "")
        finally:
            if tree is not None:
                with trio.CancelScope(shield=True):
                    await trio.to_thread.run_sync(tree.close)
        return None

    async def remove_superseded(self, order: Order) -> None:
        """Delete the checkpoints of earlier attempts on this node, once the log has recorded this attempt's.

        The sweep would do so a moment later, but the command may need the room at once.
        """
        own = order.assignment
        for saved in own.checkpoints:
            # The sandbox of a job that this one resumes is that job's result, and stays.
            if saved.node == self.node and not saved.serial and saved.job is None:
                with suppress(OSError):  # the sweep tries again
                    await trio.to_thread.run_sync(self.store.remove, stored_name(own.replica, saved))

    async def has_settled(self, replica: ReplicaId, saved: Saved) -> bool:
        """Return whether a place responds, and has a checkpoint to which no copy would be preferred."""
        with suppress(Unusable):
            async with self.sources().opened(replica, saved, patience_seconds=0) as source:
                return not source.offer.settled().is_wanting
        return False

    async def is_better(self, replica: ReplicaId, copy: Saved, settled: Settled) -> bool:
        """Return whether a copy is to be restored in place of a sandbox. One that does not respond may be."""
        if settled.is_wanting:
            with suppress(Unusable):
                async with self.sources().opened(replica, copy, patience_seconds=0) as source:
                    return settled.is_improved_by(source.offer.entries)
        return settled.is_wanting


def arrival_key(replica: ReplicaId, places: Sequence[Saved]) -> str:
    return str(stored_name(replica, places[0]).attempt)


@dataclass(frozen=True, slots=True)
class _Choice:
    """Decides which source and which of its files one attempt starts with."""

    sources: Sources
    name_of: Callable[[NodeId], str]

    async def own_files(
        self, order: Order, tree: NewTree, of_rank_0: Sequence[CheckpointEntry] | None, report: Report
    ) -> list[CheckpointEntry] | Reason:
        own = order.assignment
        problems = list[str]()
        is_permanent = True
        for saved in own.checkpoints:
            copy = own.checkpoints[-1] if saved == own.checkpoints[0] and own.checkpoints[-1].serial else None
            fill = partial(self._fill_from, own.replica, saved, tree, of_rank_0, report, None if saved.serial else copy)
            try:
                entries = await self.sources.despite_interruptions(fill)
            except Unusable as error:
                problems.append(f"{self.name_of(saved.node)}: {error}")
                is_permanent &= error.is_permanent
            else:
                report.lines += [f"checkpoint: could not use the one on {each}" for each in problems]
                return entries
        if is_permanent:
            return CHECKPOINT_LOST.reason(f"its checkpoint is gone ({'; '.join(problems)})")
        return CHECKPOINT_UNAVAILABLE.reason(f"cannot get its checkpoint from {'; '.join(problems)}")

    async def _fill_from(
        self,
        replica: ReplicaId,
        saved: Saved,
        tree: NewTree,
        of_rank_0: Sequence[CheckpointEntry] | None,
        report: Report,
        copy: Saved | None,
    ) -> list[CheckpointEntry]:
        """Fill the tree from one source, or from `copy` if that is the safer choice."""
        async with self.sources.opened(replica, saved) as source:
            settled = source.offer.settled()
            prefers_copy = copy is not None and _prefers_copy(settled, saved, copy)
            if (
                copy
                and prefers_copy
                and (found := await self._fill_from_copy(replica, copy, tree, of_rank_0, report, settled))
            ):
                report.note_set_aside(replica, saved, (*settled.left_out, *settled.doubtful))
                return found
            entries = list(settled.entries) if of_rank_0 is None else for_rank(settled.entries, of_rank_0)[0]
            await source.fill(tree, entries)
        report.lines.append(_restored_line(entries, saved, self.name_of(saved.node)))
        without_first = {each.top for each in settled.entries} - {each.top for each in entries}
        for names, text in (
            (settled.left_out, "left out {}, which is incomplete or was cut off by a kill"),
            (settled.redirected, "{} now names the previous save"),
            (sorted(without_first), "left out {}, which rank 0 does not have"),
            (settled.unreplaced, "warning: there is no earlier save of {}, and no copy"),
            (settled.doubtful, "warning: {} may be half-written, and there is no earlier save or copy"),
        ):
            if names:
                report.lines.append(f"checkpoint: {text.format(_listed(names))}")
        if source.offer.skipped:
            report.lines.append(f"checkpoint: {left_out_text(CHECKPOINT, map(os.fsdecode, source.offer.skipped))}")
        if settled.left_out or without_first:
            report.note_set_aside(replica, saved, (*settled.left_out, *sorted(without_first)))
        return entries

    async def _fill_from_copy(
        self,
        replica: ReplicaId,
        copy: Saved,
        tree: NewTree,
        of_rank_0: Sequence[CheckpointEntry] | None,
        report: Report,
        instead_of: Settled,
    ) -> list[CheckpointEntry]:
        """Fill the tree from a copy that has what the sandbox lacks. Otherwise leave it empty."""
        of_copy = Report([])
        try:
            found = await self._fill_from(replica, copy, tree, of_rank_0, of_copy, None)
        except Unusable as error:
            if error.is_damaged and not instead_of.entries:
                raise Unusable(MISSING) from None  # a job that had a checkpoint never starts without one
            report.lines.append(f"checkpoint: could not use the copy on {self.name_of(copy.node)}: {error}")
            return []
        if not instead_of.is_improved_by(found):
            await trio.to_thread.run_sync(tree.clear)
            return []
        unsafe = (*instead_of.unreplaced, *instead_of.doubtful)
        why = f"{_listed(unsafe)} may be half-written" if unsafe else "the directory was empty"
        report.lines += [f"checkpoint: using the last copy, because {why}", *of_copy.lines]
        return found

    async def first_rank(self, order: Order) -> Sequence[CheckpointEntry] | None:
        """Wait until rank 0 has restored its checkpoint, and return its entries. A stop cancels this.

        Return None for rank 0 itself, and outside a gang.
        """
        own = order.assignment
        while own.first_rank is not None:
            try:
                async with self.sources.opened(ReplicaId(own.replica.job, 0), own.first_rank) as source:
                    return source.offer.entries
            except Unusable as error:
                if not error.is_missing:
                    raise
            await trio.sleep(FIRST_RANK_POLL_SECONDS)
        return None

    async def add_first_rank(
        self, order: Order, tree: NewTree, entries: Sequence[CheckpointEntry]
    ) -> list[CheckpointEntry]:
        own = order.assignment
        assert own.first_rank is not None
        async with self.sources.opened(ReplicaId(own.replica.job, 0), own.first_rank) as source:
            added = for_rank(entries, source.offer.entries)[1]
            await source.fill(tree, added)
        return added


def _listed(names: Sequence[bytes]) -> str:
    return ", ".join(repr(os.fsdecode(each))[:120] for each in names[:3]) + (" and more" if len(names) > 3 else "")


def _prefers_copy(settled: Settled, saved: Saved, copy: Saved) -> bool:
    """Return whether to try the copy, because the source lacks a save or may have a half-written one."""
    if settled.unreplaced or not settled.entries:
        return True
    # A copy of an earlier attempt is too old to replace a save that is probably whole.
    return bool(settled.doubtful) and copy.writer == saved.writer


def _restored_line(entries: Sequence[CheckpointEntry], saved: Saved, node_name: str) -> str:
    files = [each for each in entries if each.kind == "file"]
    size = format_bytes(sum(each.size for each in files))
    what = f"attempt {saved.attempt}"
    if saved.job is not None:
        what += f" of {saved.job}"
    if saved.serial and not saved.is_final:  # a copy that was made while the attempt ran
        age = format_duration(max(0, round(time.time() - saved.at_utc)))
        what += f", copied {age} ago,"
    return f"checkpoint: restored {counted(len(files), 'file')} ({size}) of {what} from {node_name}"
