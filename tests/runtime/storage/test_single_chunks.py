"""The chunk store verifies each chunk, and spares those that may be in use."""

import os

import pytest

from gpulayer.core.disk.ranks import Cost
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.trees.bundle import digest_of
from gpulayer.runtime.storage.chunk_store import ChunksMissing, ChunkStore

DIGEST = digest_of(b"abc")


@pytest.fixture
def store(tmp_path):
    store = ChunkStore(tmp_path, make_room=lambda _: True)
    store.write(DIGEST, b"abc")
    os.utime(store.root / DIGEST, (5000, 5000))
    return store


def test_a_chunk_with_another_content_is_refused(store):
    with pytest.raises(InvalidRequest) as caught:
        store.write(DIGEST, b"abd")
    assert (caught.value.hint, store.read(DIGEST)) == ("send it again", b"abc")


def test_a_chunk_must_leave_the_reserve_free(tmp_path):
    demands = []
    with pytest.raises(OSError, match="the disk is full"):
        ChunkStore(tmp_path, 100, demands.append).write(DIGEST, b"abc")
    assert [(each.path, each.size_bytes, each.reserve_bytes) for each in demands] == [(tmp_path, 3, 100)]


def test_a_corrupt_chunk_is_deleted_and_asked_for_again(store):
    (store.root / DIGEST).write_bytes(b"abd")
    with pytest.raises(ChunksMissing):
        store.read(DIGEST)
    assert (os.listdir(store.root), store.missing(DIGEST), store.verify(DIGEST)) == ([], [DIGEST], 1)


@pytest.mark.parametrize(
    ("needed", "now_utc", "cost"),
    [
        ([], 5900, Cost.IN_USE),
        ([], 5901, Cost.UNUSED),
        ([], 4000, Cost.UNUSED),
        (None, 9000, Cost.IN_USE),
        ([digest_of(b"elsewhere")], 9000, Cost.UNUSED),
    ],
)
def test_a_chunk_is_in_use_while_it_is_recent_or_the_jobs_are_unknown(store, needed, now_utc, cost):
    (item,) = store.items(needed, now_utc)
    assert (item.cost, item.size.inodes, item.expires_at_utc) == (cost, 1, 5000 + 30 * 86400)


def test_a_chunk_that_was_used_after_the_survey_stays(store):
    (item,) = store.items([], 9000)
    os.utime(store.root / DIGEST, (6000, 6000))
    store.remove(item)
    (item,) = store.items([], 9000)
    store.remove(item)
    assert os.listdir(store.root) == []
