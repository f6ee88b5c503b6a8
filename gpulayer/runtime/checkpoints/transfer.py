"""Move a checkpoint over a blob link (runtime/net/blob_links.py), in either direction. Blocks.

    asker      Request
    sender     Offer: the entries, or a problem
    receiver   Wanted: the files that it lacks, or a problem
    sender     their contents, and one byte which confirms that none of them has changed meanwhile
    receiver   only for a copy: Wanted, without files, when the copy is durable

Each message is MessagePack, after its length.
"""

from __future__ import annotations

import errno
from collections.abc import Sequence
from contextlib import closing, suppress
from typing import Literal, TypeVar

import msgspec
from msgspec import Struct

from gpulayer.core.replica.checkpoint_files import Entry, is_valid
from gpulayer.model.units import format_bytes
from gpulayer.runtime.checkpoints.store import CheckpointStore, Name, parsed_name
from gpulayer.runtime.checkpoints.tree import Changed, NewTree, Tree
from gpulayer.runtime.net.blob_links import BlobLink, LinkBroken

T = TypeVar("T")
MESSAGE_BYTES_MAX = 64 * 2**20
MISSING, BUSY = "it is not there", "it is still being written"
# Like MISSING, no later try can change this.
MALFORMED = "it is not a directory, or has too many entries or levels"


class Request(Struct, frozen=True):
    action: Literal["fetch", "store"]
    name: str
    keep: str = ""
    """The committed copy, which stays until the new one is committed."""


class Offer(Struct, frozen=True):
    entries: tuple[Entry, ...] = ()
    torn: tuple[bytes, ...] = ()
    skipped: tuple[bytes, ...] = ()
    problem: str = ""


class Wanted(Struct, frozen=True):
    paths: tuple[bytes, ...] = ()
    problem: str = ""


def send(link: BlobLink, message: Struct) -> None:
    link.send_sized(msgspec.msgpack.encode(message))


def receive(link: BlobLink, kind: type[T]) -> T:
    try:
        message = msgspec.msgpack.decode(link.receive_sized(MESSAGE_BYTES_MAX), type=kind)
    except msgspec.DecodeError as error:
        raise LinkBroken(f"a message is malformed: {error}") from None
    if isinstance(message, Offer) and not is_valid(message.entries):
        raise LinkBroken("the checkpoint has a path that leaves its directory")
    return message


def describe(error: OSError, entries: Sequence[Entry] = ()) -> str:
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return f"the disk has no room for its {format_bytes(sum(each.size for each in entries))}"
    return error.strerror or str(error)


def offer_of(store: CheckpointStore, name: Name) -> tuple[Offer, Tree | None]:
    """Open one of this node's checkpoints. The caller closes the tree."""
    tree = None
    try:
        tree, torn = store.open(name)
        tree.hold()
        return Offer(tuple(tree.entries), tuple(torn), tuple(tree.skipped[:10])), tree
    except (OSError, Changed) as error:
        if tree is not None:
            tree.close()
        if isinstance(error, Changed):
            return Offer(problem=BUSY), None
        if error.errno in (errno.ENOTDIR, errno.ELOOP, errno.EFBIG):
            return Offer(problem=MALFORMED), None
        return Offer(problem=MISSING if isinstance(error, FileNotFoundError) else describe(error)), None


def send_files(link: BlobLink, tree: Tree) -> str:
    """Send the files that the receiver wants, or return its problem. Raises Changed."""
    wanted, files = receive(link, Wanted), {each.path: each for each in tree.entries if each.kind == "file"}
    if wanted.problem:
        return wanted.problem
    if not files.keys() >= set(wanted.paths):
        raise LinkBroken("it asked for a file that was not offered")
    for path in wanted.paths:
        for piece in tree.read(files[path]):
            link.send(piece)
    link.send(b"\1")
    return ""


def receive_files(link: BlobLink, tree: NewTree, files: Sequence[Entry]) -> None:
    send(link, Wanted(tuple(each.path for each in files)))
    for each in files:
        tree.write(each, link.pieces(each.size))
    list(link.pieces(1))


def push(link: BlobLink, tree: Tree, name: Name, keep: Name | None) -> str:
    """Store a copy on the peer. Return why it refused, or "" once the copy is durable. Raises Changed."""
    link.begin_checkpoint()
    send(link, Request("store", str(name), str(keep or "")))
    send(link, Offer(tuple(tree.entries)))
    return send_files(link, tree) or receive(link, Wanted).problem


def serve(store: CheckpointStore, link: BlobLink) -> None:
    """Answer one request. A failure in the middle of the contents ends the link, which the peer notices."""
    request = receive(link, Request)
    if (name := parsed_name(request.name)) is None or (request.action == "store" and not name.serial):
        raise LinkBroken("the checkpoint's name is malformed")
    if request.action == "store":
        entries = receive(link, Offer).entries
        try:
            _store(store, link, name, parsed_name(request.keep), entries)
        except OSError as error:
            return send(link, Wanted(problem=describe(error, entries)))
        return send(link, Wanted())
    offer, tree = offer_of(store, name)
    if tree is None:
        return send(link, offer)
    with closing(tree), suppress(Changed, OSError):
        send(link, offer)
        send_files(link, tree)
    return None


def _store(store: CheckpointStore, link: BlobLink, name: Name, keep: Name | None, entries: Sequence[Entry]) -> None:
    for each in store.names():
        if each.serial and each.attempt.replica == name.attempt.replica and each < name and each != keep:
            with suppress(FileNotFoundError):
                store.remove(each)
    previous = None
    with suppress(OSError, Changed):
        previous = store.open(keep)[0] if keep is not None and keep.serial else None
    try:
        with closing(store.new_copy(name)) as tree:
            receive_files(link, tree, tree.begin(entries, previous, store.reserve_bytes))
            store.commit_copy(tree, name)
    finally:
        if previous is not None:
            previous.close()
