"""Reading weights ahead displaces nothing that a running job uses."""

import pytest

from gpulayer.core.weights.warming import Memory, readable_bytes


@pytest.mark.parametrize(
    ("free", "inactive_files", "limit", "readable"),
    [(90, 0, 100, 80), (5, 45, 100, 40), (4, 4, 100, 0), (90, 0, 30, 15)],
    ids=["an empty host", "a cache of unused files", "running jobs use it all", "a small container"],
)
def test_only_spare_memory_is_filled(free, inactive_files, limit, readable):
    assert readable_bytes(Memory(total=100, free=free, inactive_files=inactive_files, limit=limit)) == readable
