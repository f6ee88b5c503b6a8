"""Files on their way to a node survive an interrupted transfer, and only whole ones count."""

import hashlib
import os

import pytest
import trio

from gpulayer.core.disk.ranks import Cost
from gpulayer.core.replica.checkpoint_files import CheckpointEntry
from gpulayer.model.ids import ReplicaId
from gpulayer.model.meter import Meter
from gpulayer.runtime.checkpoints.incoming import Incoming
from gpulayer.runtime.storage.arrivals import LOAD_RECORD, Arrival, Arrivals

ENTRY = CheckpointEntry(b"w.pt", "file", 5, 10**9, 0o600)


def prepared(arrivals, *keys):
    for key in keys:
        with arrivals.if_free(key) as arrival:
            arrival.prepare()
    return arrival.path


def test_a_load_or_a_transfer_in_progress_is_never_given_up_for_space(tmp_path):
    arrivals = Arrivals(tmp_path)
    prepared(arrivals, "j.0.1", "j.0.2", "j.0.3", "j.0.load-a")
    with arrivals.if_free("j.0.1"):
        assert not arrivals.remove("j.0.1")
        items = {each.name: each for each in arrivals.items({"j.0.2": "array_input"}, 100.0)}
    costs = {name: each.cost for name, each in items.items()}
    assert costs == {"j.0.1": Cost.IN_USE, "j.0.2": Cost.ARRAY_INPUT, "j.0.3": Cost.SPARE, "j.0.load-a": Cost.IN_USE}
    assert (items["j.0.1"].used_at_utc, arrivals.remove("j.0.1"), "j.0.1" in arrivals.ages()) == (100, True, False)


def test_a_new_load_replaces_only_its_own_replicas(tmp_path):
    arrivals = Arrivals(tmp_path)
    prepared(arrivals, "j.0.load-a", "j.0.load-b", "j.1.load-a", "j.0.1")
    arrivals.remove_other_loads(ReplicaId("j", 0), "b")
    assert sorted(arrivals.ages()) == ["j.0.1", "j.0.load-b", "j.1.load-a"]


def test_tidying_removes_earlier_boots_and_partial_loads(tmp_path):
    arrivals = Arrivals(tmp_path)
    assert (arrivals.tidy(), arrivals.is_in_use) == ({}, False)
    (prepared(arrivals, "j.0.1", "j.0.load-cut", "j.1.load-whole") / LOAD_RECORD).touch()
    assert arrivals.is_in_use
    (tmp_path / ".arriving/earlier/j.0.1").mkdir(parents=True)
    assert (sorted(arrivals.tidy()), arrivals.is_in_use) == (["j.0.1", "j.1.load-whole"], True)
    assert set(os.listdir(tmp_path / ".arriving")) == {arrivals.root.name, "loads"}


async def test_a_second_transfer_shows_the_firsts_progress_while_it_waits(tmp_path, autojump_clock):
    arrivals, meter, seen = Arrivals(tmp_path), Meter(), []

    async def second():
        async with arrivals.taken("j.0.1", meter):
            seen.append(meter.done_bytes)

    async with trio.open_nursery() as nursery:
        with arrivals.if_free("j.0.1", Meter(done_bytes=7)):
            nursery.start_soon(second)
            await trio.sleep(1)
            seen.append(meter.done_bytes)
    assert seen == [7, 0]


@pytest.fixture
def begin(tmp_path):
    def begin(entry=ENTRY, **keys):
        meter = Meter()
        return Incoming(Arrival(tmp_path / "arriving/boot/key", meter), [entry], **keys), meter

    return begin


def test_a_transfer_continues_where_the_last_one_has_stopped(begin):
    first, _ = begin()
    first.append(ENTRY, [b"12"])
    second, meter = begin()
    assert (second.lacking_bytes, second.whole, meter) == (3, set(), Meter(2, 5, 2))
    second.append(ENTRY, [b"345"], hashes=True)
    assert (second.digest(ENTRY), meter.done_bytes) == (hashlib.sha256(b"12345").digest(), 5)
    assert begin()[0].whole == set()
    second.accept(ENTRY)
    assert second.whole == begin()[0].whole == {b"w.pt"}


def test_a_part_from_a_copy_is_continued_only_with_checksums(begin):
    begin(is_from_copy=True)[0].append(ENTRY, [b"12"])
    assert begin()[0].lacking_bytes == 5
    second, _ = begin(is_from_copy=True)
    assert second.lacking_bytes == 3
    second.append(ENTRY, [b"345"])
    second.accept(ENTRY)
    assert begin()[0].whole == {b"w.pt"}


@pytest.mark.parametrize("way", ["add", "copy"])
def test_a_whole_file_has_its_time_and_follows_a_change_of_its_mode(begin, tmp_path, way):
    incoming, meter = begin()
    getattr(incoming, way)(ENTRY, [b"12", b"345"])
    (path,) = (each for each in tmp_path.rglob("*") if each.is_file())
    assert (incoming.whole, incoming.lacking_bytes, meter.done_bytes) == ({b"w.pt"}, 0, 5)
    assert (path.read_bytes(), path.stat().st_mtime, path.stat().st_mode & 0o777) == (b"12345", 1, 0o600)
    begin(CheckpointEntry(b"w.pt", "file", 5, 10**9, 0o755))
    assert path.stat().st_mode & 0o777 == 0o755
    begin(CheckpointEntry(b"w.pt", "file", 5, 2 * 10**9))[0].remove_others()
    assert not path.exists()


def test_a_part_that_is_too_long_or_discarded_begins_again(begin):
    begin()[0].append(ENTRY, [b"123456"])
    incoming, meter = begin()
    assert incoming.lacking_bytes == 5
    incoming.append(ENTRY, [b"12"])
    incoming.discard(ENTRY)
    assert (incoming.lacking_bytes, meter.done_bytes, begin()[0].lacking_bytes) == (5, 0, 5)
