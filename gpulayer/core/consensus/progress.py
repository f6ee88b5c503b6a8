"""Track one follower's log position on the leader, with flow control. The states are etcd's:

- probe: the match point is unknown, so one message is in flight at a time.
- replicate: messages are pipelined.
- snapshot: the follower needs entries that are compacted.
"""

from collections import deque
from typing import Literal

from gpulayer.core.consensus.messages import Appended
from gpulayer.core.consensus.settings import Profile
from gpulayer.model.units import Instant

type FlowState = Literal["probe", "replicate", "snapshot"]


class Progress:
    """One follower's progress. `next` is the next index to send. Responses from another `session` are stale."""

    def __init__(self, profile: Profile, session: int, next_index: int, now: Instant) -> None:
        self._profile = profile
        self.session = session
        self.next = next_index
        self.match = 0
        """The last matching index. It decreases if the follower restarts and loses unsynced entries."""
        self.durable = 0
        """The last matching index on the follower's disk. It never decreases within a session."""
        self.state: FlowState = "probe"
        self.snapshot_index = 0
        """The index of the snapshot in flight."""
        self.acked_at: Instant | None = None
        """When the follower last responded in this session."""
        self.acked_round = 0
        self.sent_commit = 0
        self.caught_up_since: Instant | None = None
        self.since = now
        self._waits = False
        """Whether a probe is in flight."""
        self._inflight: deque[tuple[int, int]] = deque()
        """The (last index, bytes) of each unacknowledged message."""
        self._inflight_bytes = 0

    def start_session(self, session: int, next_index: int) -> None:
        """Start a new session in which the follower's position is unknown."""
        self._become("probe")
        self.session = session
        self.next = next_index
        self.match = self.durable = self.sent_commit = 0
        self.caught_up_since = None

    @property
    def may_send(self) -> bool:
        match self.state:
            case "probe":
                return not self._waits
            case "replicate":
                few = len(self._inflight) < self._profile.inflight_max
                return few and self._inflight_bytes < self._profile.inflight_bytes_max
            case "snapshot":
                return False

    @property
    def is_idle(self) -> bool:
        """Whether no message is in flight."""
        return not self._inflight and not self._waits

    def sent(self, upto: int, size: int) -> None:
        """Record that entries up to `upto` were sent."""
        if self.state == "probe":
            self._waits = True
        elif upto >= self.next:
            self.next = upto + 1
            self._inflight.append((upto, size))
            self._inflight_bytes += size

    def asks_again(self) -> None:
        """Allow another probe, because the last one may be lost."""
        self._waits = False

    def starts_over(self) -> None:
        """Probe again from the durable index, because the entries in flight are compacted."""
        self._become("probe")
        self.next = self.durable + 1
        self.match = self.durable

    def sends_snapshot(self, index: int) -> None:
        self._become("snapshot")
        self.snapshot_index = index

    def snapshot_over(self, index: int, ok: bool) -> None:
        if self.state == "snapshot" and index == self.snapshot_index:
            self._become("probe")
            self.next = max(self.match, index if ok else 0) + 1

    def acknowledged(self, answer: Appended, now: Instant) -> None:
        """Handle an acknowledgement from this session."""
        self._alive(answer, now)
        while self._inflight and self._inflight[0][0] <= answer.match:
            self._inflight_bytes -= self._inflight.popleft()[1]
        self.durable = max(self.durable, answer.durable)
        if answer.match > self.match:
            self.match = answer.match
            self.next = max(self.next, self.match + 1)
        # Probing ends only when the match reaches the entry before `next`; a plain heartbeat proves nothing.
        if (self.state == "probe" and self.match >= self.next - 1) or (
            self.state == "snapshot" and self.match >= self.snapshot_index
        ):
            self._become("replicate")
            self.next = self.match + 1

    def refused(self, answer: Appended, agreed: int, now: Instant) -> None:
        """Handle a rejected append. `agreed` is the highest index at which the logs may match."""
        self._alive(answer, now)
        assert answer.rejected is not None
        if answer.rejected <= self.durable:
            return  # stale: the follower has accepted more since
        # A restart may have lost unsynced entries.
        self.match = min(self.match, answer.rejected - 1)
        if self.state == "replicate":
            self._become("probe")
            self.next = self.match + 1
        elif self.state == "probe" and answer.rejected == self.next - 1:
            self.next = max(self.durable, min(agreed, answer.rejected - 1)) + 1
            self.match = min(self.match, self.next - 1)
            self._waits = False

    def notes_lag(self, commit: int, now: Instant) -> None:
        if self.match + self._profile.caught_up < commit or self.acked_at is None:
            self.caught_up_since = None
        elif self.caught_up_since is None:
            self.caught_up_since = now

    def _alive(self, answer: Appended, now: Instant) -> None:
        self.acked_at = now
        self.acked_round = max(self.acked_round, answer.round)

    def _become(self, state: FlowState) -> None:
        self.state = state
        self._waits = False
        self._inflight.clear()
        self._inflight_bytes = 0

    def check(self, last: int) -> None:
        assert self.durable <= self.match < self.next <= last + 1, (self.durable, self.match, self.next, last)
        assert self._inflight_bytes == sum(size for _, size in self._inflight)
        assert self.state == "replicate" or not self._inflight
