"""Decide what the inputs and checkpoints that a node has fetched for its jobs are worth. Pure."""

from collections.abc import Iterable
from typing import NamedTuple

from gpulayer.core.disk.ranks import Kind
from gpulayer.model.units import Instant

# Between two tasks of an array, a node has no assignment of it for a moment.
BETWEEN_TASKS_SECONDS = 60.0


class Claim(NamedTuple):
    """An attempt on this node starts from the arrival with this key."""

    key: str
    has_started: bool
    is_for_later_tasks: bool = False


class ArrivalKinds:
    def __init__(self) -> None:
        self._shared_at: dict[str, Instant] = {}

    def of(self, claims: Iterable[Claim], now: Instant) -> dict[str, Kind]:
        """Return the kinds of the arrivals that are more than spare copies.

        On a full disk, each task's output would displace a spare input, and the next task would fetch that again.
        """
        self._shared_at = {key: at for key, at in self._shared_at.items() if now - at < BETWEEN_TASKS_SECONDS}
        awaited: dict[str, Kind] = {}
        for claim in claims:
            if claim.is_for_later_tasks:
                self._shared_at[claim.key] = now
            if not claim.has_started:
                awaited[claim.key] = "in_use"
        shared: dict[str, Kind] = dict.fromkeys(self._shared_at, "array_input")
        return shared | awaited
