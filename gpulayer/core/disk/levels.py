"""Say when a disk is short of room. Pure.

    free space:  0 ──── storage.free_min ──── floor ──── room ──── the whole disk

    below storage.free_min   the node takes no new replicas
    below the floor          the disk guard stops the replica that is filling the disk (core/agent/sandbox_guard.py),
                             and a shortage is urgent
    below room               the node removes what it can (budget.py)

The levels are low on purpose. The data directory often shares a nearly full disk with other programs, and results must
not go for the sake of a percentage.
"""

from __future__ import annotations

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
    def urgent_bytes(self) -> int:
        return max(self.floor_bytes, int(self.free_min_bytes * HYSTERESIS))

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

    def shortages(self, temporary_bytes: int = 0) -> list[Shortage]:
        """`temporary_bytes` will soon be free again, so results go for them only if the disk is below its floor."""
        found = []
        lacking_bytes = self.room_bytes - self.free_bytes
        lacking_inodes = self.room_inodes - self.free_inodes
        if lacking_bytes > 0:
            least = self.urgent_bytes - self.free_bytes
            deferred = min(temporary_bytes, lacking_bytes - max(least, 0))
            found.append(Shortage(cause="space", unit="bytes", amount=lacking_bytes, least=least, deferred=deferred))
        if lacking_inodes > 0:
            least = int(self.inodes_min * HYSTERESIS) + 1 - self.free_inodes
            found.append(Shortage(cause="inodes", unit="inodes", amount=lacking_inodes, least=least))
        return found
