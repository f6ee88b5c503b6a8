"""Queue the frames for one peer in three bounded lanes, without ever blocking the producer.

A full gossip lane drops its oldest frames, which newer ones supersede. The reliable lane (assignments, reports, keys)
refuses new frames instead. Urgent frames (probes) are sent before both.
"""

from collections import deque
from collections.abc import Callable

import trio

# Queued frames are combined into one write, and so into one system call.
WRITE_BYTES = 64 * 1024


class Outbox:
    def __init__(self, *, frames: int, bytes_max: int, kept_frames: int, kept_bytes: int) -> None:
        self._gossip = _Lane(frames, bytes_max)
        self._urgent = _Lane(frames, bytes_max)
        self._reliable = _Lane(kept_frames, kept_bytes)
        self._waiters = trio.lowlevel.ParkingLot()

    def __len__(self) -> int:
        return len(self._gossip.frames) + len(self._urgent.frames) + len(self._reliable.frames)

    @property
    def waiting_bytes(self) -> int:
        return self._gossip.bytes + self._urgent.bytes + self._reliable.bytes

    def put_gossip(self, frame: bytes, *, urgent: bool = False) -> int:
        """Queue a frame, and return how many older frames were dropped for it."""
        lane = self._urgent if urgent else self._gossip
        dropped = 0
        while lane.frames and not lane.has_room(frame):
            lane.take()
            dropped += 1
        lane.put(frame)
        self._waiters.unpark_all()
        return dropped

    def put_reliable(self, frame: bytes) -> bool:
        """Queue a reliable frame. Return False if the lane is full; an empty lane accepts any frame."""
        if self._reliable.frames and not self._reliable.has_room(frame):
            return False
        self._reliable.put(frame)
        self._waiters.unpark_all()
        return True

    def take_all(self) -> bytes:
        """Dequeue all frames, in sending order."""
        frames = [*self._urgent.frames, *self._reliable.frames, *self._gossip.frames]
        for lane in (self._urgent, self._reliable, self._gossip):
            lane.clear()
        return b"".join(frames)

    async def take(self, until: Callable[[], bool]) -> bytes:
        """Wait for the next batch of frames. Return b"" once `until` holds; call `wake` when it changes."""
        while not until():
            chosen: list[bytes] = []
            size = 0
            while (lane := self._first_lane()) is not None and (not chosen or size < WRITE_BYTES):
                frame = lane.take()
                chosen.append(frame)
                size += len(frame)
            if chosen:
                return b"".join(chosen)
            await self._waiters.park()
        return b""

    def wake(self) -> None:
        """Make `take` check its condition again."""
        self._waiters.unpark_all()

    def _first_lane(self) -> _Lane | None:
        for lane in (self._urgent, self._reliable, self._gossip):
            if lane.frames:
                return lane
        return None


class _Lane:
    __slots__ = ("_bytes_max", "_frames_max", "bytes", "frames")

    def __init__(self, frames_max: int, bytes_max: int) -> None:
        self.frames: deque[bytes] = deque()
        self.bytes = 0
        self._frames_max = frames_max
        self._bytes_max = bytes_max

    def has_room(self, frame: bytes) -> bool:
        return len(self.frames) < self._frames_max and self.bytes + len(frame) <= self._bytes_max

    def put(self, frame: bytes) -> None:
        self.frames.append(frame)
        self.bytes += len(frame)

    def take(self) -> bytes:
        frame = self.frames.popleft()
        self.bytes -= len(frame)
        return frame

    def clear(self) -> None:
        self.frames.clear()
        self.bytes = 0
