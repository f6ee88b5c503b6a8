"""Eject the failing replicas of one service, and restore them after a probe. Pure.

    in use ── a failed connection, or FAILURES_MAX errors in a row ──> ejected ── pause, then a probe passes ──> in use

Error responses never eject the last usable replica, nor more than half of them: the requests may be at fault. The pause
doubles with each ejection, until the replica has served a request.

The caller reports the result of each request, and calls `probed` once for each replica that `due` returns.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass

from gpulayer.model.serving.gateway import Target

FAILURES_MAX = 5
# A probe costs only a TCP handshake, so an unreachable replica is probed often.
UNREACHABLE_PAUSE_SECONDS = (0.25, 4.0)
# A probe cannot tell whether the errors have stopped, so each restoration risks a failed request.
FAILING_PAUSE_SECONDS = (2.0, 30.0)


@dataclass(slots=True)
class _Trouble:
    failures: int = 0
    """Errors in a row. A restoration keeps the count, so that the next error ejects the replica again."""
    pauses: int = 0
    probe_at: float | None = None
    """None while it is in use; infinite during a probe."""
    is_unreachable: bool = False


class Ejection:
    def __init__(self) -> None:
        self.excluded: frozenset[str] = frozenset()
        """The keys of the replicas that get no requests."""
        self.unreachable: frozenset[str] = frozenset()
        """Those of them that do not even get the requests that are addressed to them."""
        self._suspect: dict[str, bool] = {}
        self._troubles: dict[str, _Trouble] = {}

    def set_targets(self, targets: Sequence[Target], now: float) -> None:
        """Replace the replicas. One whose host has just become suspect is ejected until a probe reaches it."""
        before = self._suspect
        self._suspect = {target.key: target.is_suspect for target in targets}
        self._troubles = {key: trouble for key, trouble in self._troubles.items() if key in self._suspect}
        for key, is_suspect in self._suspect.items():
            if is_suspect and not before.get(key) and key not in self.excluded:
                self._troubles[key] = _Trouble(probe_at=now, is_unreachable=True)
        self._update()

    def succeeded(self, key: str) -> None:
        trouble = self._troubles.get(key)
        if trouble is not None and trouble.probe_at is None:
            del self._troubles[key]

    def failed(self, key: str, now: float, *, is_unreachable: bool) -> bool:
        """Count a failed connection or an error response, and return whether that ejected the replica."""
        if key not in self._suspect:
            return False
        trouble = self._troubles.setdefault(key, _Trouble())
        if trouble.probe_at is not None and (trouble.is_unreachable or not is_unreachable):
            return False
        if not is_unreachable:
            trouble.failures += 1
            if trouble.failures < FAILURES_MAX or len(self.excluded) >= len(self._suspect) // 2:
                return False
        self._pause(trouble, now, is_unreachable)
        return True

    def due(self, now: float) -> list[str]:
        """Return the replicas to probe now."""
        keys = [key for key, each in self._troubles.items() if each.probe_at is not None and each.probe_at <= now]
        for key in keys:
            self._troubles[key].probe_at = math.inf
        return keys

    def probed(self, key: str, now: float, *, is_reachable: bool) -> bool:
        """Record the result of a probe, and return whether that restored the replica."""
        trouble = self._troubles.get(key)
        if trouble is None or trouble.probe_at is None:
            return False
        if is_reachable:
            trouble.probe_at = None
            self._update()
        else:
            self._pause(trouble, now, is_unreachable=True)
        return is_reachable

    def _pause(self, trouble: _Trouble, now: float, is_unreachable: bool) -> None:
        first, longest = UNREACHABLE_PAUSE_SECONDS if is_unreachable else FAILING_PAUSE_SECONDS
        trouble.probe_at = now + min(first * 2 ** min(trouble.pauses, 10), longest)
        trouble.pauses += 1
        trouble.is_unreachable = is_unreachable
        self._update()

    def _update(self) -> None:
        ejected = {key: trouble for key, trouble in self._troubles.items() if trouble.probe_at is not None}
        self.unreachable = frozenset(key for key, trouble in ejected.items() if trouble.is_unreachable)
        self.excluded = self.unreachable if len(ejected) == len(self._suspect) else frozenset(ejected)
