"""Track suspicions: their reporters, confirmations and timeouts.

Independent confirmations shrink the timeout from T_max towards T_min (Lifeguard). Each reporter counts once per
incarnation, and a table merge never counts. Refusals reported by two members, with no traffic from that run since,
prove that its daemon is down and end the wait early.

For example, gpu1's probe of gpu3 times out, which begins a suspicion. gpu2 reports the same, which confirms it. Then
both find that gpu3 refuses connections, and it is declared dead without waiting for the timeout. A *vouch* is a
witness's report that it has reached the suspect after all.

detection.py, the failure detector, feeds `Suspicions` and declares a suspect dead at `ends_at`. T_min and T_max are
`Profile.suspicion_bounds`. A *run* is one start of a member's daemon. The member *refutes* a suspicion by announcing a
higher *incarnation* number. A *witness* is a member that pings the suspect after it has learned of the suspicion. A
*table merge* is the receipt of a peer's member table, which may start a suspicion without any report.
"""

import math
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Literal

from gpulayer.core.gossip.messages import Suspect
from gpulayer.core.gossip.settings import Profile
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.member import MemberState, Run
from gpulayer.model.units import NEVER, Instant

# The minimum interval between one witness's vouches.
VOUCH_INTERVAL = 1.0
# A forwarded vouch from the same witness within this time is an echo.
VOUCH_ECHO = 5.0
LONG_AGO = Instant(-math.inf)


@dataclass(slots=True)
class Suspicion:
    """The suspicion of one member at one incarnation."""

    run: Run
    incarnation: int
    began: Instant
    since: Instant
    """When the member was last alive. This carries over to a suspicion of a higher incarnation."""
    timer_from: Instant
    first: NodeId
    """The first reporter, which cannot also confirm."""
    counted: set[NodeId] = field(default_factory=set)
    """The reporters that have been counted."""
    confirmed: set[NodeId] = field(default_factory=set)
    refused: set[NodeId] = field(default_factory=set)
    refused_at: Instant = NEVER
    """When there were enough refusals."""
    vouches: dict[NodeId, Instant] = field(default_factory=dict)
    """When each witness's last vouch was accepted."""
    vouched_at: Instant = LONG_AGO
    """When any vouch was last accepted."""
    vouch_spread_at: Instant = LONG_AGO
    pings: deque[Instant] = field(default_factory=deque)
    """When we ping the suspect as a witness."""
    is_asked: bool = False
    """We have sent a final ping, because no rumours were arriving."""
    merged: MemberState | None = None
    """The state in a peer's table, if that is the only evidence. If `dead`, the suspect gets only T_min to refute."""

    @property
    def node(self) -> NodeId:
        return self.run.node

    def proves(self, rumour: Suspect, now: Instant) -> bool:
        """Return whether the rumour counts as a refusal. One just after a vouch may predate it; real ones recur."""
        return rumour.cause == "refused" and now >= self.vouched_at + VOUCH_ECHO

    def has_counted(self, rumour: Suspect, now: Instant) -> bool:
        """Return whether this reporter was already counted. A refusal counts separately from an earlier timeout."""
        return rumour.reporter in (self.refused if self.proves(rumour, now) else self.counted)

    def confirm(self, reporter: NodeId) -> None:
        if reporter in self.counted or reporter == self.first:
            return
        if self.merged == "suspect":
            # This is the first real observation, since a table merge started the suspicion.
            self.merged = None
            self.first = reporter
        else:
            self.confirmed.add(reporter)

    def note_refusal(self, reporter: NodeId, needed: int, now: Instant) -> None:
        self.refused.add(reporter)
        if len(self.refused) >= needed and self.refused_at == NEVER:
            self.refused_at = now


SuspicionChange = Literal["began", "renewed", "confirmed", "nothing"]


class Suspicions:
    """All current suspicions."""

    def __init__(self, profile: Profile) -> None:
        self._profile = profile
        # Cached, because every step needs it for the same few arguments.
        self._timeout = lru_cache(maxsize=256)(profile.suspicion_timeout)
        self._all: dict[NodeId, Suspicion] = {}
        self._own: deque[Instant] = deque()
        """When our own probes started suspicions."""
        self._stretch = 1

    def __len__(self) -> int:
        return len(self._all)

    def __iter__(self) -> Iterator[Suspicion]:
        return iter(list(self._all.values()))

    def get(self, node: NodeId) -> Suspicion | None:
        return self._all.get(node)

    def observe(
        self, rumour: Suspect, run: Run, needed: int, now: Instant, *, merged: MemberState | None = None
    ) -> SuspicionChange:
        """Record a report, and return its effect. `needed` is the number of refusals that prove a death.

        The caller must have checked that the report's incarnation is not outdated.
        """
        assert (rumour.node, rumour.epoch) == (run.node, run.epoch), (rumour, run)
        held = self._all.get(rumour.node)
        is_reliable = rumour.reporter_health < self._profile.health_unreliable
        change: SuspicionChange
        if held is None or held.run != run or rumour.incarnation > held.incarnation:
            change = "began" if held is None else "renewed"
            since = now if held is None or held.run != run else held.since
            held = Suspicion(run, rumour.incarnation, now, since, timer_from=now, first=rumour.reporter)
            held.merged = merged
            self._all[rumour.node] = held
        elif merged or not is_reliable or rumour.incarnation < held.incarnation or held.has_counted(rumour, now):
            return "nothing"
        else:
            change = "confirmed"
            held.confirm(rumour.reporter)
        if not merged:
            held.counted.add(rumour.reporter)
            if is_reliable and held.proves(rumour, now):
                held.note_refusal(rumour.reporter, needed, now)
        return change

    def vouch(self, node: NodeId, incarnation: int, witness: NodeId, now: Instant, *, is_direct: bool) -> bool:
        """Record that a witness heard from the suspect, and return whether that is new.

        This restarts the timer and voids earlier confirmations and refusals. Only the suspect itself can end the
        suspicion.
        """
        held = self._all.get(node)
        if held is None or incarnation < held.incarnation:
            return False
        last = held.vouches.get(witness)
        if last is not None and now < last + (VOUCH_INTERVAL if is_direct else VOUCH_ECHO):
            return False
        held.vouches[witness] = held.vouched_at = now
        held.timer_from = now
        held.confirmed.clear()
        held.refused.clear()
        held.refused_at = NEVER
        held.merged = None
        return True

    def end(self, node: NodeId) -> None:
        self._all.pop(node, None)

    def ends_at(self, held: Suspicion, members: int) -> Instant:
        """Return when the suspect is declared dead without further news. `members` counts all live members."""
        timeout = self._timeout(members, members - len(self._all), len(held.confirmed))
        if held.merged == "dead":
            timeout, _ = self._profile.suspicion_bounds(members)
        slow = held.timer_from + timeout * self._stretch
        return Instant(min(slow, held.refused_at + self._profile.refusal_grace))

    def deadline(self, members: int) -> Instant:
        """Return when the first suspicion expires."""
        return Instant(min((self.ends_at(held, members) for held in self._all.values()), default=NEVER))

    def pings_at(self) -> Instant:
        """Return when the next witness ping is due."""
        return Instant(min((held.pings[0] for held in self._all.values() if held.pings), default=NEVER))

    def shift(self, seconds: float) -> None:
        """Extend all timers by a period in which we could not receive refutations."""
        for held in self._all.values():
            held.timer_from = Instant(held.timer_from + seconds)
            held.refused_at = Instant(held.refused_at + seconds)

    def stretch(self, factor: int, now: Instant) -> None:
        """Multiply the timeouts by `factor` from now on. Each timer keeps the fraction that has passed."""
        if factor != self._stretch:
            for held in self._all.values():
                held.timer_from = Instant(now - (now - held.timer_from) * factor / self._stretch)
            self._stretch = factor

    def may_begin(self, members: int, now: Instant) -> bool:
        """Return whether our own probes may start another suspicion."""
        while self._own and self._own[0] + self._profile.accusations_window <= now:
            self._own.popleft()
        most = max(self._profile.accusations_min, self._profile.accusations_part * members)
        return len(self._own) + 1 <= most

    def begun(self, now: Instant) -> None:
        """Count a suspicion that our own probe has started, for the rate limit in `may_begin`."""
        self._own.append(now)

    def check(self) -> None:
        for node, held in self._all.items():
            assert held.node == node
            assert held.first not in held.confirmed, held
            assert held.confirmed | held.refused <= held.counted, held
            assert held.since <= held.began, held
