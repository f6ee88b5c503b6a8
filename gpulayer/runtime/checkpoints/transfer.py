"""Move a checkpoint over a blob link (runtime/net/blob_links.py), in either direction. Blocks.

    asker      Request
    sender     Offer: the entries, or a problem
    receiver   Wanted: the files that it lacks and how much of each it has, or a problem
    sender     each file, its SHA-256 if wanted, and then one byte which confirms that none has changed meanwhile
    receiver   only for a copy: Wanted, without files, when the copy is durable

Each message is MessagePack, after its length.
"""

import errno
import os
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from typing import Literal

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from gpulayer.core.replica.checkpoint_files import CheckpointEntry, is_valid
from gpulayer.core.replica.unfinished_saves import Settled
from gpulayer.model.meter import Meter
from gpulayer.model.units import format_bytes
from gpulayer.runtime.checkpoints.incoming import Incoming
from gpulayer.runtime.checkpoints.store import CheckpointStore, Name, parsed_name
from gpulayer.runtime.checkpoints.tree import Changed, Damaged, Tree
from gpulayer.runtime.net.blob_links import BlobLink, LinkBroken
from gpulayer.runtime.storage.arrivals import Arrival

MESSAGE_BYTES_MAX = 64 * 2**20
DIGEST_BYTES = 32
UNKNOWN_DIGEST = bytes(DIGEST_BYTES)
# These values of `problem` are part of the protocol.
MISSING, BUSY, DAMAGED = "it is not there", "it is still being written", "it is damaged"
MALFORMED = "it is not a directory, or has too many entries or levels"
ARRIVING = "it is already on its way there"
# No later try can change these.
PERMANENT = (MISSING, MALFORMED, DAMAGED)
# An offer names this many of the saves that it has left out.
NAMES_MAX = 10
# That of a whole directory names each environment, because the receiver keeps its own in that place.
SKIPPED_MAX = 1000


class Request(Struct, frozen=True):
    action: Literal["fetch", "store"]
    name: str
    keep: str = ""
    """The committed copy, which stays until the new one is committed."""
    is_ahead: bool = False
    """No attempt starts from these files yet."""
    is_directory: bool = False
    """It asks for the whole working directory of a service's attempt (directories.py)."""


class CheckpointOffer(Struct, frozen=True):
    entries: tuple[CheckpointEntry, ...] = ()
    skipped: tuple[bytes, ...] = ()
    problem: str = ""
    left_out: tuple[bytes, ...] = ()
    unreplaced: tuple[bytes, ...] = ()
    doubtful: tuple[bytes, ...] = ()
    is_directory: bool = False
    redirected: tuple[bytes, ...] = ()
    packages: tuple[str, ...] = ()
    """For a notebook's directory: the requirements of its skipped environment (package_list.py)."""

    def settled(self) -> Settled:
        return Settled(self.entries, self.left_out, self.unreplaced, self.doubtful, self.redirected)


class Wanted(Struct, frozen=True):
    paths: tuple[bytes, ...] = ()
    problem: str = ""
    with_digests: bool = False
    starts: dict[bytes, int] = {}
    """How many bytes of these files the receiver has."""


def send(link: BlobLink, message: Struct) -> None:
    link.send_sized(msgspec.msgpack.encode(message))


def receive[T](link: BlobLink, kind: type[T]) -> T:
    try:
        message = msgspec.msgpack.decode(link.receive_sized(MESSAGE_BYTES_MAX), type=kind)
    except msgspec.DecodeError as error:
        raise LinkBroken(f"a message is malformed: {error}") from None
    if isinstance(message, CheckpointOffer) and not is_valid(message.entries, is_directory=message.is_directory):
        raise LinkBroken("the checkpoint has a path that leaves its directory")
    return message


def describe(error: OSError, entries: Sequence[CheckpointEntry] = ()) -> str:
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return f"the disk has no room for its {format_bytes(sum(each.size for each in entries))}"
    return error.strerror or str(error)


def _offer(tree: Tree, settled: Settled) -> CheckpointOffer:
    return CheckpointOffer(
        settled.entries,
        skipped=tuple(tree.skipped[:NAMES_MAX]),
        left_out=settled.left_out[:NAMES_MAX],
        unreplaced=settled.unreplaced[:NAMES_MAX],
        doubtful=settled.doubtful[:NAMES_MAX],
        redirected=settled.redirected[:NAMES_MAX],
    )


def offer_of(
    store: CheckpointStore, name: Name, *, is_ahead: bool = False, is_directory: bool = False
) -> tuple[CheckpointOffer, Tree | None]:
    """Open one of this node's checkpoints. The caller closes the tree."""
    tree = None
    if not is_ahead:
        store.note_passed_on(name, ())  # this reader may prefer a copy
    try:
        if is_directory:
            tree = store.open_directory(name.attempt)
            offer = _offer(tree, Settled(tuple(tree.entries)))
            skipped = tuple(tree.skipped[:SKIPPED_MAX])
            return replace(offer, skipped=skipped, is_directory=True, packages=store.packages_of(name.attempt)), tree
        tree = store.open(name)
        return _offer(tree, store.settle_to_offer(name, tree)), tree
    except (OSError, Changed) as error:
        if tree is not None:
            tree.close()
        if isinstance(error, Changed):
            return CheckpointOffer(problem=BUSY), None
        if isinstance(error, Damaged):
            return CheckpointOffer(problem=DAMAGED), None
        if error.errno in (errno.ENOTDIR, errno.ELOOP, errno.EFBIG):
            return CheckpointOffer(problem=MALFORMED), None
        return CheckpointOffer(problem=MISSING if isinstance(error, FileNotFoundError) else describe(error)), None


def send_files(link: BlobLink, tree: Tree, meter: Meter) -> Wanted:
    """Send the files that the receiver wants, unless it has a problem. Raises Changed and Damaged."""
    link.allow_busy_peer()
    wanted = receive(link, Wanted)
    files = {each.path: each for each in tree.entries if each.kind == "file"}
    if wanted.problem:
        return wanted
    if not files.keys() >= set(wanted.paths) or any(start < 0 for start in wanted.starts.values()):
        raise LinkBroken("it asked for a file that was not offered")
    meter.become(Meter(total_bytes=sum(files[path].size for path in wanted.paths)))
    meter.add_resumed(sum(wanted.starts.values()))
    for path in wanted.paths:
        if (start := wanted.starts.get(path, 0)) < files[path].size or not start:
            for piece in tree.read(files[path], start, hashes=wanted.with_digests):
                link.send_soon(piece)
                meter.add(len(piece))
        if wanted.with_digests:
            link.send_soon(tree.digests.get(path, UNKNOWN_DIGEST))
    link.send(b"\1")
    return wanted


def receive_files(link: BlobLink, offer: CheckpointOffer, incoming: Incoming, *, hashes: bool) -> None:
    """TLS protects the bytes on their way, so only those that go to a copy or come from one need checksums."""
    files = incoming.files
    starts = {each.path: start for each in files if (start := incoming.starts[each.path])}
    send(link, Wanted(tuple(each.path for each in files), with_digests=hashes, starts=starts))
    continued = []
    for each in files:
        is_new = each.path not in incoming.whole
        if is_new and not hashes and each.path not in starts:
            incoming.add(each, link.pieces(each.size))
            continue
        if is_new:
            incoming.append(each, link.pieces(each.size - starts.get(each.path, 0)), hashes=hashes)
        digest = b"".join(link.pieces(DIGEST_BYTES)) if hashes else UNKNOWN_DIGEST
        if is_new and each.path in starts:
            continued.append((each, digest))  # its beginning is read when the sender no longer waits
        elif is_new:
            _accept(incoming, each, digest)
    list(link.pieces(1))
    for each, digest in continued:
        _accept(incoming, each, digest)


def _accept(incoming: Incoming, entry: CheckpointEntry, digest: bytes) -> None:
    if digest != UNKNOWN_DIGEST and digest != incoming.digest(entry):  # the second may read the file
        incoming.discard(entry)
        raise LinkBroken("a file differs from its checksum")
    incoming.accept(entry)


def require_room(has_room: Callable[[int], bool], size: int) -> None:
    if size and not has_room(size):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def push(link: BlobLink, tree: Tree, settled: Settled, name: Name, keep: Name | None, meter: Meter) -> str:
    """Store a copy on the peer. Return why it refused, or "" once the copy is durable. Raises Changed."""
    link.begin_checkpoint()
    send(link, Request("store", str(name), str(keep or "")))
    send(link, _offer(tree, settled))
    return send_files(link, tree, meter).problem or receive(link, Wanted).problem


def serve(store: CheckpointStore, link: BlobLink) -> None:
    """Answer one request. A failure in the middle of the contents ends the link, which the peer notices."""
    request = receive(link, Request)
    if (name := parsed_name(request.name)) is None or (request.action == "store" and not name.serial):
        raise LinkBroken("the checkpoint's name is malformed")
    if request.action == "store":
        offer = receive(link, CheckpointOffer)
        with store.arrivals.if_free(str(name.attempt)) as arrival:
            if arrival is None or store.has_just_fetched(name.attempt):
                return send(link, Wanted(problem=ARRIVING))
            try:
                _store(store, link, name, parsed_name(request.keep), offer, arrival)
            except OSError as error:
                return send(link, Wanted(problem=describe(error, offer.entries)))
        return send(link, Wanted())
    offer, tree = offer_of(store, name, is_ahead=request.is_ahead, is_directory=request.is_directory)
    if tree is None:
        return send(link, offer)
    with closing(tree), suppress(Changed, OSError):
        send(link, offer)
        try:
            taken = set(send_files(link, tree, Meter()).paths)
        except Damaged:
            return store.mark_damaged(name)
        if not request.is_ahead:
            store.note_passed_on(name, (each for each in tree.entries if each.path in taken))
    return None


def _store(
    store: CheckpointStore, link: BlobLink, name: Name, keep: Name | None, offer: CheckpointOffer, arrival: Arrival
) -> None:
    for each in store.names():
        if each.serial and each.attempt.replica == name.attempt.replica and each < name and each != keep:
            store.remove(each)
    previous = None
    with suppress(OSError, Changed):
        previous = store.open(keep) if keep is not None and keep.serial else None
    # The files of a copy without checksums are sent again, and thereby get theirs.
    alike = previous if previous is not None and previous.digests else None
    try:
        with closing(store.new_copy(name)) as tree:
            incoming = Incoming(arrival, tree.begin(offer.entries, alike))
            incoming.remove_others()
            require_room(store.has_room_for_copy, incoming.lacking_bytes)
            receive_files(link, offer, incoming, hashes=True)
            tree.digests |= {each.path: incoming.digest(each) for each in incoming.files}
            incoming.move_into(tree)
            arrival.remove()
            store.commit_copy(tree, name, offer.settled())
    finally:
        if previous is not None:
            previous.close()
