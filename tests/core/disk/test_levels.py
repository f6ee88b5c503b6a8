"""The free space at which a node removes things, and at which it takes no more work."""

import pytest
from msgspec.structs import replace

from gpulayer.core.disk.levels import GIB, Space

# Its floor is at 500 bytes and its room at 800. It needs 100 inodes, and has room with 300.
SMALL = Space(total_bytes=10_000, free_bytes=800, free_min_bytes=400, total_inodes=10_000, free_inodes=300)


def test_the_levels_of_a_large_disk_are_not_a_percentage():
    large = replace(SMALL, total_bytes=10**14, total_inodes=10**9, free_min_bytes=4 * GIB)
    assert (large.floor_bytes, large.room_bytes) == (5 * GIB, 13 * GIB)
    assert (large.inodes_min, large.room_inodes) == (1000, 100_000)


@pytest.mark.parametrize(
    ("changes", "shortages"),
    [
        ({}, []),
        ({"total_inodes": 0, "free_inodes": 0}, []),
        ({"free_bytes": 799}, [("bytes", 1)]),
        ({"free_bytes": 100, "free_min_bytes": 40}, [("bytes", 250)]),
        ({"free_inodes": 299}, [("inodes", 1)]),
    ],
)
def test_a_shortage_says_what_the_reserve_lacks(changes, shortages):
    space = replace(SMALL, **changes)
    assert [(each.unit, each.amount) for each in space.shortages()] == shortages
    assert (space.is_short(), space.is_short(expected_bytes=1)) == (bool(shortages), True)


@pytest.mark.parametrize(("name", "closes_below", "opens_at"), [("free_bytes", 400, 500), ("free_inodes", 100, 125)])
def test_a_low_disk_needs_more_to_recover(name, closes_below, opens_at):
    for level, was_low in ((closes_below, False), (opens_at, True)):
        assert replace(SMALL, **{name: level - 1}).is_low(was_low=was_low)
        assert not replace(SMALL, **{name: level}).is_low(was_low=was_low)
