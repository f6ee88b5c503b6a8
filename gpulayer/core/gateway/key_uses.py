"""Choose the uses of keys that a worker reports, so that a busy key costs the log next to nothing. Pure."""

import math
from collections.abc import Iterable

from gpulayer.model.serving.gateway import KEYS_MAX

# A key's recorded use can be this much older than its real last use.
REPEAT_SECONDS = 300.0
# How long a use waits for a batch of token counts to travel in, before it gets a batch of its own.
WAIT_SECONDS = 5.0


class KeyUses:
    def __init__(self) -> None:
        self.unsent: dict[str, float] = {}
        self.due_at = math.inf
        self._noted: set[str] = set()
        self._forget_at = -math.inf

    def note(self, ids: Iterable[str], now: float, now_utc: float) -> None:
        # All keys are forgotten together, so that those in constant use share one batch.
        if now >= self._forget_at:
            self._noted.clear()
            self._forget_at = now + REPEAT_SECONDS
        for id in ids:
            if id not in self._noted and len(self.unsent) < KEYS_MAX:
                self._noted.add(id)
                self.unsent[id] = now_utc
                self.due_at = min(self.due_at, now + WAIT_SECONDS)

    def take(self, most: int) -> dict[str, float]:
        taken = {id: self.unsent.pop(id) for id in list(self.unsent)[:most]}
        if not self.unsent:
            self.due_at = math.inf
        return taken
