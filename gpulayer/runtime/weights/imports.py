"""Turn a private copy of a job's files into a set of this node's store, and track such work for the leader."""

import os
import shutil
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import quote

import structlog
import trio

from gpulayer.files.serving.model_files import describe
from gpulayer.files.weights.pack_stream import pack_pieces
from gpulayer.files.weights.weight_scan import hashed, opened, sizes_in
from gpulayer.model.errors import GpulayerError, InvalidRequest, Refused, StorageFailed, Unreachable
from gpulayer.model.reasons.files import WEIGHTS_UNAVAILABLE
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.serving.model_facts import ModelFacts
from gpulayer.model.trees.job_paths import parse_job_path
from gpulayer.model.trees.packs import is_worth_packing, packed
from gpulayer.model.trees.weights import File, Manifest, Pack, Reference
from gpulayer.runtime.weights.fetcher import WeightFetcher
from gpulayer.runtime.weights.store import WeightStore
from gpulayer.runtime.weights.uploads import manifest_of_upload
from gpulayer.wire.peer.weights import ImportOrder, ImportReport

log = structlog.get_logger()

IMPORTS_AT_A_TIME_MAX = 2
# An import outlasts a change of the leader, but not the job that wanted it.
ORDER_SECONDS = 60.0
WAIT_SECONDS = 2.0
_PIECE_BYTES = 2**20
_check = trio.from_thread.check_cancelled


@dataclass
class _Import:
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    ended: trio.Event = field(default_factory=trio.Event)
    report: ImportReport = field(default_factory=ImportReport)


class WeightImports:
    def __init__(self, fetcher: WeightFetcher) -> None:
        self._fetcher = fetcher
        self._imports: dict[ImportOrder, _Import] = {}
        self._storing = trio.Lock()
        self._turns = trio.CapacityLimiter(IMPORTS_AT_A_TIME_MAX)

    async def follow(self, order: ImportOrder, work: Callable[[], Awaitable[ImportReport]]) -> ImportReport:
        """Begin or prolong an import, and wait a moment for its end."""
        if order not in self._imports:
            self._imports[order] = _Import()
            self._fetcher.start_soon(self._run, order, work)
        running = self._imports[order]
        running.scope.deadline = trio.current_time() + ORDER_SECONDS
        with trio.move_on_after(WAIT_SECONDS):
            await running.ended.wait()
            running.scope.cancel()
        return running.report

    async def _run(self, order: ImportOrder, work: Callable[[], Awaitable[ImportReport]]) -> None:
        running = self._imports[order]
        with running.scope:
            try:
                async with self._turns:
                    running.report = await work()
            except GpulayerError as error:
                failure = Reason(code=error.code, text=error.message, hint=error.hint)
                running.report = ImportReport(failure=failure, may_pass=isinstance(error, Unreachable | StorageFailed))
            except Exception:
                # Nothing that a job writes may end the daemon.
                log.exception("weights.not_imported", weights=order.reference)
                failure = WEIGHTS_UNAVAILABLE.reason("the files are unusable", hint="see the daemon's log")
                running.report = ImportReport(failure=failure)
            running.ended.set()
            await trio.sleep_forever()
        del self._imports[order]

    async def store(self, order: ImportOrder, copy: Path) -> ImportReport:
        """`copy` is a file or a directory that only the daemon can write to. Raises GpulayerError."""
        fetcher = self._fetcher
        directory = await fetcher.in_thread(lambda: copy if copy.is_dir() else copy.parent)
        try:
            files, facts = await fetcher.in_thread(_select, order, directory)
        except InvalidRequest as error:
            problem = error.message.removeprefix("weights: ").replace(f"{directory}/", "").replace(str(directory), "it")
            raise InvalidRequest(problem, hint=error.hint) from None
        written_at_utc = await fetcher.in_thread(_written_at_utc, order, directory, files)
        packs: Mapping[Pack, Sequence[File]] = {}
        if is_worth_packing(files):
            files, packs = await fetcher.in_thread(packed, files)
        manifest = manifest_of_upload(order.owner, order.name, tuple(files), tuple(packs))
        # The jobs of a sweep may all name the same files.
        async with self._storing:
            if not await fetcher.in_thread(fetcher.store.use, manifest.key):
                with fetcher.store.arriving(manifest):
                    # Links need no room, so they come first.
                    unlinked = await fetcher.in_thread(_link, fetcher.store, manifest, directory)
                    await fetcher.make_room(manifest, is_required=True)
                    await fetcher.in_thread(_copy, fetcher.store, manifest, directory, unlinked, packs)
                    await fetcher.commit(manifest)
        return ImportReport(upload=manifest.reference, facts=facts, written_at_utc=written_at_utc)


def _select(order: ImportOrder, directory: Path) -> tuple[Sequence[File], ModelFacts | None]:
    remove_stray_links(directory)
    reference = Reference("file", quote(os.fsencode(directory)), "", parse_job_path(order.reference).patterns)
    sizes = sizes_in(reference)

    def read(path: str, start: int, end: int) -> bytes:
        with opened(reference, path, start) as file:
            return file.read(end - start)

    facts = None
    if order.is_model:
        facts = describe(sizes, read, is_filtered=bool(reference.patterns))
        code = ("*.py",) if order.with_code and facts.has_code else ()
        reference = reference._replace(patterns=(*facts.patterns, *code))
    return hashed(reference, filter(reference.selects, sizes), {}, lambda _: _check()), facts


def _written_at_utc(order: ImportOrder, directory: Path, files: Sequence[File]) -> float | None:
    """A training may save a new tokenizer or an adapter beside the weights of an earlier one."""
    telling = sorted(files, key=lambda file: file.size)[-1:] if order.is_model else files
    return max(((directory / file.path).stat().st_mtime for file in telling), default=None)


def remove_stray_links(directory: Path) -> None:
    """Keep only links to files of the copy. The daemon follows them, and links to directories could multiply it."""
    root = directory.resolve()
    for parent, directories, names in os.walk(directory):
        os.chmod(parent, 0o700)
        for path in (Path(parent, name) for name in (*directories, *names)):
            if path.is_symlink() and not (Path(os.path.realpath(path)).is_relative_to(root) and path.is_file()):
                path.unlink()


def _link(store: WeightStore, manifest: Manifest, directory: Path) -> list[File]:
    """Make blobs of the files, and return those that are on another file system than the store."""
    store.prepare()
    unlinked = []
    for file in {file.digest: file for file in manifest.files}.values():
        path = _staging_path(store, manifest, file)
        try:
            os.link((directory / file.path).resolve(), path)
        except OSError:
            unlinked.append(file)
        else:
            store.accept(file, manifest, path, _check, file.digest)
    return unlinked


def _copy(
    store: WeightStore, manifest: Manifest, directory: Path, files: list[File], packs: Mapping[Pack, Sequence[File]]
) -> None:
    for file in files:
        _check()
        path = shutil.copyfile(directory / file.path, _staging_path(store, manifest, file))
        store.accept(file, manifest, path, _check, file.digest)
    for pack, members in packs.items():
        path = _staging_path(store, manifest, pack)
        with open(path, "wb") as stream:
            stream.writelines(pack_pieces(str(directory), members, 0, _PIECE_BYTES))
        if not store.accept(pack, manifest, path, _check):
            raise Refused("a pack of files has the wrong checksum", hint="check the node's disk", code="wrong_checksum")


def _staging_path(store: WeightStore, manifest: Manifest, part: File) -> Path:
    path = store.partial(f"{manifest.key}.{part.digest}.imported")
    path.unlink(missing_ok=True)
    return path
