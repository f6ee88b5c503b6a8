"""Find the differences between two member tables, at a cost proportional to the difference (anti-entropy).

Members are bucketed by id. Each bucket is summarized by one hash, and only differing buckets are exchanged as digests:

    A                                   B
    SyncBuckets (64 hashes)       →     differing()
    compare(), send SyncMembers   ←     SyncDigests of those buckets
    and Deltas; SyncDigests,      →     compare(), send SyncMembers and Deltas
      is_answer

Each side pushes what the other lacks. In datagrams, it only announces the records, and the other side pulls them.
Members are ordered by (epoch, incarnation, state rank). Pure functions, called by record_sync.py.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from hashlib import sha256
from typing import Final

from msgspec import Struct

from gpulayer.core.gossip.messages import Digest, Pull, SyncDigests
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.member import MemberState

BUCKETS: Final = 64
DIGESTS_MAX: Final = 1000
# A link sends frames sequentially, so this bounds how long probes and assignments wait.
FRAME_BYTES_MAX: Final = 256 * 1024
# Leaves room for the frame's envelope (codec, length, class).
FRAME_ROOM: Final = FRAME_BYTES_MAX - 1024
RANK: Final[Mapping[MemberState, int]] = {"alive": 0, "suspect": 1, "dead": 2, "left": 3}
"""At the same (epoch, incarnation), the state with the higher rank wins."""


class Difference(Struct, frozen=True, kw_only=True):
    """How a peer's table differs from ours. All fields are sorted by node."""

    members_lacking: tuple[NodeId, ...] = ()
    """Members to send: the peer has an older version, or none in a complete bucket."""
    records_lacking: tuple[Pull, ...] = ()
    """Records to send, as if the peer had sent these Pulls (Records.answer)."""
    members_wanted: tuple[NodeId, ...] = ()
    """Members that are older or missing here."""
    records_wanted: tuple[Pull, ...] = ()
    """The Pulls for records that are older or missing here."""


@lru_cache(maxsize=8192)
def bucket_of(node: NodeId) -> int:
    """Return a node's bucket. Unlike hash(), this is the same in every process."""
    return sha256(node.encode()).digest()[0] % BUCKETS


def hashes_of(digests: Iterable[Digest]) -> tuple[int, ...]:
    """Return a 64-bit hash for each bucket: the sum of its members' hashes, so that order does not matter."""
    sums = [0] * BUCKETS
    for digest in digests:
        sums[bucket_of(digest.node)] += _hash_of(digest)
    return tuple(total % 2**64 for total in sums)


def differing(mine: Sequence[int], theirs: Sequence[int]) -> tuple[int, ...]:
    """Return the buckets whose hashes differ, or all of them if the peer uses another number of buckets."""
    if len(mine) != len(theirs):
        return tuple(range(BUCKETS))
    return tuple(bucket for bucket, (a, b) in enumerate(zip(mine, theirs, strict=True)) if a != b)


def digest_messages(
    seq: int, digests: Iterable[Digest], buckets: Iterable[int], *, is_answer: bool = False, most: int = DIGESTS_MAX
) -> list[SyncDigests]:
    """Split the digests of these buckets into messages of at most `most`.

    A message lists the buckets that it contains completely. An oversized bucket is never listed, so its differences are
    found but its absent members are not. At 4,096 members, a bucket has about 64.
    """
    by_bucket: dict[int, list[Digest]] = {bucket: [] for bucket in sorted(set(buckets)) if 0 <= bucket < BUCKETS}
    for digest in sorted(digests, key=lambda digest: digest.node):
        if (bucket := bucket_of(digest.node)) in by_bucket:
            by_bucket[bucket].append(digest)
    listed: list[tuple[list[int], list[Digest]]] = [([], [])]
    for bucket, found in by_bucket.items():
        pieces = [found[begin : begin + most] for begin in range(0, len(found), most)] or [[]]
        for piece in pieces:
            if len(listed[-1][1]) + len(piece) > most:
                listed.append(([], []))
            listed[-1][1].extend(piece)
        if len(pieces) == 1:
            listed[-1][0].append(bucket)
    return [
        SyncDigests(seq=seq, buckets=tuple(named), digests=tuple(found), is_answer=is_answer)
        for named, found in listed
        if named or found
    ]


def compare(mine: Mapping[NodeId, Digest], theirs: Iterable[Digest], buckets: Iterable[int]) -> Difference:
    """Compare our whole table with a peer's digests. `buckets` are those that the peer sent completely."""
    listed = {digest.node: digest for digest in theirs}
    complete = frozenset(buckets)
    members_lacking = []
    members_wanted = []
    records_lacking = []
    records_wanted = []
    nodes = set(listed) | {node for node in mine if bucket_of(node) in complete}
    for node in sorted(nodes):
        ours = mine.get(node)
        other = listed.get(node)
        if _is_newer(ours, other):
            members_lacking.append(node)
        if _is_newer(other, ours):
            members_wanted.append(node)
        if pull := _pull_of(other, ours):
            records_lacking.append(pull)
        if pull := _pull_of(ours, other):
            records_wanted.append(pull)
    return Difference(
        members_lacking=tuple(members_lacking),
        records_lacking=tuple(records_lacking),
        members_wanted=tuple(members_wanted),
        records_wanted=tuple(records_wanted),
    )


def order_of(digest: Digest) -> tuple[int, int, int]:
    return digest.epoch, digest.incarnation, RANK[digest.state]


def frames[M](
    messages: Iterable[M], size_of: Callable[[M], int], bytes_max: int = FRAME_ROOM, count_max: int = 4096
) -> Iterator[tuple[M, ...]]:
    """Pack messages into frames, in order. An oversized message gets its own frame, and its creator must bound it."""
    frame: list[M] = []
    size = 0
    for message in messages:
        more = size_of(message)
        if frame and (size + more > bytes_max or len(frame) >= count_max):
            yield tuple(frame)
            frame = []
            size = 0
        frame.append(message)
        size += more
    if frame:
        yield tuple(frame)


@lru_cache(maxsize=8192)
def _hash_of(digest: Digest) -> int:
    listed = f"{digest.node} {digest.epoch} {digest.incarnation} {digest.state} {digest.gc_version} {digest.version}"
    return int.from_bytes(sha256(listed.encode()).digest()[:8], "big")


def _is_newer(one: Digest | None, other: Digest | None) -> bool:
    return one is not None and (other is None or order_of(one) > order_of(other))


def _pull_of(asker: Digest | None, giver: Digest | None) -> Pull | None:
    """Return the Pull that would bring the `asker` digest up to the `giver` digest, or None if there is no need."""
    if giver is None or giver.version == 0 or (asker and asker.epoch > giver.epoch):
        return None
    if asker is None or asker.epoch < giver.epoch:
        return Pull(node=giver.node, epoch=giver.epoch, have=(0, 0))
    if asker.version >= giver.version and asker.gc_version >= giver.gc_version:
        return None
    return Pull(node=giver.node, epoch=giver.epoch, have=(asker.gc_version, asker.version))
