"""List and remove a node's weights, for its disk budget. Blocks."""

import os
import stat
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from urllib.parse import unquote

import structlog

from gpulayer.core.disk.items import Item, Size
from gpulayer.core.weights.eviction import Needed, StoredSet, items_of
from gpulayer.model.trees.weights import Pack, parse_reference
from gpulayer.runtime.storage.removal import remove_tree, usage_below
from gpulayer.runtime.weights.store import WeightStore

log = structlog.get_logger()

# What an interrupted transfer has left is kept this long, so that the transfer can continue.
LEFTOVER_SECONDS = 86400.0
# An installed engine has about one file for each of this many bytes. Counting them would take seconds.
_BYTES_PER_FILE_OF_ENVIRONMENT = 2**17


def items(store: WeightStore, needed: Needed | None) -> list[Item]:
    sets = store.sets
    links = Counter(file.digest for each in sets.values() for file in each.manifest.files)
    stored = []
    for key, each in sets.items():
        blobs = {digest: _freed_by(store, digest, links[digest]) for digest in each.manifest.blobs}
        blobs |= {pack.digest: _size_of(pack) for pack in each.manifest.packs}
        environment = Size(each.environment_bytes, each.environment_bytes // _BYTES_PER_FILE_OF_ENVIRONMENT)
        if each.environment_bytes or not blobs:
            blobs[key] = environment
        reference = parse_reference(each.manifest.reference)
        uploader = unquote(reference.name.partition("/")[0]) if reference.scheme == "upload" else None
        stored.append(StoredSet(key, uploader, blobs, store.used_at_utc(key)))
    return [*items_of(stored, needed, store.arriving_blobs()), *_leftovers(store, needed)]


def _size_of(pack: Pack) -> Size:
    return Size(pack.disk_bytes, pack.files)


def _freed_by(store: WeightStore, digest: str, links_of_sets: int) -> Size:
    with suppress(OSError):
        found = store.blob(digest).stat()
        # A file that the hub's cache or a local run also has stays on the disk. It still counts towards a limit.
        is_shared = found.st_nlink > 1 + links_of_sets and not store.has_limit
        return Size() if is_shared else Size(found.st_size, 1)
    return Size()


def _leftovers(store: WeightStore, needed: Needed | None) -> Iterator[Item]:
    """Yield the files that belong to no complete set. Those of a transfer in progress are in use."""
    complete = {*store.sets, *(digest for each in store.sets.values() for digest in each.manifest.blobs)}
    in_use = store.names_in_use()
    for directory in ("blobs", "partial", "sets"):
        for path in (store.root / directory).glob("*"):
            key = path.name.partition(".")[0]
            if key in complete and directory != "partial":
                continue
            with suppress(OSError):
                found = path.lstat()
                is_in_use = needed is None or key in needed.required or key in in_use
                yield Item(
                    store="weights",
                    name=f"{directory}/{path.name}",
                    kind="in_use" if is_in_use else "leftover",
                    size=_size_below(store, path) if stat.S_ISDIR(found.st_mode) else Size(found.st_size, 1),
                    used_at_utc=found.st_ctime,
                    expires_at_utc=found.st_ctime + LEFTOVER_SECONDS,
                )


def _size_below(store: WeightStore, path: Path) -> Size:
    key = path.name.partition(".")[0]
    if path != store.packs.stage_of(key) or (staged := store.packs.staged.get(key)) is None:
        return Size(*usage_below([path]))
    packs = list(staged.values())  # walking them would slow their transfer
    return Size(sum(each.disk_bytes for each in packs), sum(each.files for each in packs))


def remove(store: WeightStore, item: Item) -> None:
    """Remove an item, unless it has been used since it was listed."""
    with store.lock, suppress(OSError):
        if item.kind == "leftover":
            path = store.root / item.name
            if path.name.partition(".")[0] not in store.names_in_use():
                remove_tree(path) if path.is_dir() else os.unlink(path)
        elif item.name in store.sets and store.used_at_utc(item.name) <= item.used_at_utc:
            log.info("weights.evicted", weights=store.sets[item.name].manifest.reference)
            store.remove(item.name)
    store.sweep()
