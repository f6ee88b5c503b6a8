"""Say when a disk is short of room. Pure.

    free space:  0 ──── storage.free_min ──── floor ──── room ──── the whole disk

    below storage.free_min   the node takes no new replicas at all
    below the floor          the disk guard stops the replica that is filling the disk (core/agent/sandbox_guard.py)
    below room               the node removes what it can get again (budget.py). If that is not enough, it takes no
                             bundle, upload, download or batch job that works in a sandbox.

The space below `room` is the *reserve*, from which services restart and running jobs finish. The levels are low on
purpose, because the data directory often shares a nearly full disk with other programs.
"""

from msgspec import Struct

from gpulayer.core.disk.budget import Shortage

GIB = 2**30
# Above storage.free_min: this share of the disk, and at most this much.
FLOOR_SHARE, FLOOR_BYTES_MAX = 0.01, GIB
# A few seconds of the fastest writer.
ROOM_SHARE, ROOM_BYTES_MAX = 0.03, 8 * GIB
# A virtual environment with PyTorch has about 30,000 files.
ROOM_INODES_MAX, INODES_MIN = 100_000, 1000
# A node that has reported a low disk needs this much more to open again, so that the condition does not flap.
HYSTERESIS = 1.25
# Batches prefer other nodes below this multiple of the level `room`.
CROWDED_FACTOR = 2


class Space(Struct, frozen=True, kw_only=True):
    """One reading of a file system."""

    total_bytes: int
    free_bytes: int
    total_inodes: int = 0
    """0 if the file system has no limit, as btrfs."""
    free_inodes: int = 0
    free_min_bytes: int
    """storage.free_min."""

    @property
    def floor_bytes(self) -> int:
        return self.free_min_bytes + min(FLOOR_BYTES_MAX, int(self.total_bytes * FLOOR_SHARE))

    @property
    def room_bytes(self) -> int:
        return int(self.free_min_bytes * HYSTERESIS) + min(ROOM_BYTES_MAX, int(self.total_bytes * ROOM_SHARE))

    @property
    def inodes_min(self) -> int:
        return min(INODES_MIN, int(self.total_inodes * FLOOR_SHARE))

    @property
    def room_inodes(self) -> int:
        return min(ROOM_INODES_MAX, int(self.total_inodes * ROOM_SHARE))

    def is_low(self, *, was_low: bool) -> bool:
        """Return whether replicas would fail here at once."""
        factor = HYSTERESIS if was_low else 1.0
        return self.free_bytes < self.free_min_bytes * factor or self.free_inodes < self.inodes_min * factor

    def is_crowded(self, *, was_crowded: bool) -> bool:
        """Return whether a few more jobs would make room short."""
        factor = CROWDED_FACTOR * (HYSTERESIS if was_crowded else 1.0)
        return self.free_bytes < self.room_bytes * factor or self.free_inodes < self.room_inodes * factor

    def is_short(self, expected_bytes: int = 0) -> bool:
        """Return whether room is short, or will be once `expected_bytes` have been written."""
        return self.free_bytes - expected_bytes < self.room_bytes or self.free_inodes < self.room_inodes

    def shortages(self) -> list[Shortage]:
        of_bytes = Shortage(unit="bytes", amount=self.room_bytes - self.free_bytes)
        of_inodes = Shortage(unit="inodes", amount=self.room_inodes - self.free_inodes)
        return [each for each in (of_bytes, of_inodes) if each.amount > 0]
