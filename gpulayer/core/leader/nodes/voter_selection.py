"""Choose the Raft voters and standbys, one configuration change at a time. Pure; runs on the leader.

The inputs are gossip, replication progress and the committed configuration. Raft may still decline a change.

Standbys are learners: they replicate the log but do not vote. A caught-up standby replaces a voter in one step, so a
change never needs more nodes than are available (Ongaro's dissertation, §4.2.1 and §4.3).
"""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from itertools import combinations
from typing import Literal, TypeAlias, assert_never

from msgspec import Struct

from gpulayer.core.consensus.configuration import Config
from gpulayer.model.ids import NodeId
from gpulayer.model.nodes.member import MemberState
from gpulayer.model.units import Duration, Instant, counted, format_duration

VoterWish: TypeAlias = Literal["yes", "no", "auto"]
type Crowding = tuple[int, ...]

STANDBYS_MAX = 2
# Follower progress changes with every heartbeat, so it is polled at least this often.
POLL_INTERVAL = Duration(1.0)
# Ten heartbeats.
ANSWERS_WITHIN = Duration(1.0)
CAUGHT_UP_FOR = Duration(2.0)
# How long to wait for an unresponsive standby before reducing the number of voters.
BUSY_FOR = Duration(5.0)
# Longer than the restart of a daemon or a network switch.
SILENT_FOR = Duration(60.0)
DEGRADED_FOR = Duration(60.0)
# A lagging standby may be fetching a snapshot onto a slow disk, and starting over with another is no faster.
BEHIND_FOR = Duration(600.0)
# A node that failed as a member may still look alive to gossip, for example with a broken disk. Prefer others.
AVOIDED_FOR = Duration(600.0)
# The minimum time between two voter removals, so that each sees the effect of the previous one.
REMOVAL_INTERVAL = Duration(30.0)
REPLACEMENT_INTERVAL = Duration(300.0)
# How long a node that switched to `--voter no` still counts. Otherwise, two halves of a cluster that remove each
# other's votes in turn could lose quorum permanently.
COUNTED_FOR = Duration(3600.0)
RETRY_DELAY = Duration(1.0)
DEGRADING = frozenset({"sluggish", "impaired", "tcp_impaired", "disk_low", "duplicate"})


class Candidate(Struct, frozen=True, kw_only=True):
    """An admitted node."""

    id: NodeId
    name: str = ""
    wish: VoterWish = "auto"
    """`yes` is preferred over `auto` for a vacant seat, but never displaces a voter."""
    labels: tuple[tuple[str, str], ...] = ()
    """`zone`, `rack` and `power` define its failure domains."""
    state: MemberState | None = "alive"
    """Its gossip state, or None if it has not been seen."""
    is_lost: bool = False
    """Its loss is committed, and it has not returned."""
    is_draining: bool = False
    conditions: tuple[str, ...] = ()
    is_stopping: bool = False
    """Its host is shutting down, or its daemon is stopping. It should not be the only voter."""
    is_usual_voter: bool = False
    """It has lent the only vote to another node, and gets it back."""


class Follower(Struct, frozen=True, kw_only=True):
    """The leader's view of another Raft member."""

    silent_since: Instant
    """The latest of: its last response, its session's start, the election, and the leader's last stall."""
    caught_up_since: Instant | None = None
    lag: int = 0
    """How many committed entries it lacks. For display only."""
    is_distrusted: bool = False
    """It is alive, but its disk has lost entries that it acknowledged, so its messages are ignored."""


class View(Struct, frozen=True, kw_only=True):
    """The leader's current view of the cluster."""

    config: Config
    is_changing: bool = False
    """`config` is not settled: a change is in progress, or the term has just begun."""
    has_majority: bool
    """A quorum has responded recently. Without one, the leader changes nothing."""
    nodes: tuple[Candidate, ...]
    """Every admitted node, once, in any order."""
    followers: Mapping[NodeId, Follower]
    """Every member except the leader."""


class ViewObserved(Struct, frozen=True, kw_only=True):
    """A new view. Sent on every change, and no later than the deadline."""

    view: View


class ChangeCommitted(Struct, frozen=True, kw_only=True):
    """The last ChangeVoters was committed."""


class ChangeDeclined(Struct, frozen=True, kw_only=True):
    """The last ChangeVoters was not applied."""


type VotersEvent = ViewObserved | ChangeCommitted | ChangeDeclined


class ChangeVoters(Struct, frozen=True, kw_only=True):
    """Request a new configuration. No other follows until ChangeCommitted or ChangeDeclined.

    `grow` promotes standbys, `swap` replaces a dead voter, `replace` replaces a live one, `shrink` reduces the number
    of voters, and `standbys` changes only the learners. `lend` and `return` exchange the only voter and a standby.
    """

    kind: Literal["grow", "swap", "replace", "shrink", "standbys", "lend", "return"]
    voters: frozenset[NodeId]
    learners: frozenset[NodeId]
    why: str
    """A user-facing explanation."""


def voters_for(nodes: int) -> int:
    """Return the number of voters for this many eligible nodes. Two voters tolerate no failure, so one is better."""
    if nodes < 3:
        return 1
    return 3 if nodes < 7 else 5


def crowding(nodes: Iterable[Candidate]) -> Crowding:
    """Count the pairs of nodes that share a zone, a rack and a power supply. Lower is better, and zones matter most.

    Rack and power names are local to a zone. Nodes without a label all share one domain.
    """
    domains = [_domains(node) for node in nodes]
    return tuple(sum(math.comb(n, 2) for n in Counter(level).values()) for level in zip(*domains, strict=True))


def _domains(node: Candidate) -> tuple[tuple[str, ...], ...]:
    labels = dict(node.labels)
    zone = labels.get("zone", "")
    return ((zone,), (zone, labels.get("rack", "")), (zone, labels.get("power", "")))


class VoterSelector:
    """The voter selection state machine. Each term has a new one, so its timers never fire early.

    At its deadline it needs a ViewObserved rather than a Tick, because an old view does not show who responds now.
    """

    def __init__(self, own: NodeId, now: Instant) -> None:
        self._own = own
        self._now = now
        self._view: View | None = None
        self._nodes: dict[NodeId, Candidate] = {}
        self._asked: ChangeVoters | None = None
        self._retry_at: Instant = now
        self._check: Instant = now
        self._removed_at = -math.inf
        self._replaced_at: float = now
        self._degraded_since: dict[NodeId, Instant] = {}
        self._behind_since: dict[NodeId, Instant] = {}
        self._avoided_since: dict[NodeId, Instant] = {}
        self._counted_at: dict[NodeId, Instant] = {}
        """When each present node was last eligible to vote."""

    @property
    def deadline(self) -> Instant:
        return self._check

    def step(self, event: VotersEvent, now: Instant) -> list[ChangeVoters]:
        self._now = now
        match event:
            case ViewObserved(view=view):
                self._remember(view)
                if not view.has_majority or view.is_changing or self._asked is not None or now < self._retry_at:
                    return []
                self._asked = asked = self._due()
                if asked is None:
                    return []
                dropped = view.config.members - asked.voters - asked.learners
                self._avoided_since |= {node: now for node in dropped if self._is_failing(node)}
                return [asked]
            case ChangeCommitted():
                if self._asked is not None and self._asked.kind in ("swap", "replace", "shrink"):
                    self._removed_at = now
                if self._asked is not None and self._asked.kind == "replace":
                    self._replaced_at = now
                self._asked = None
                self._check = now
                return []
            case ChangeDeclined():
                self._asked = None
                self._retry_at = Instant(now + RETRY_DELAY)
                return []
            case _:
                assert_never(event)

    def explain(self) -> dict[NodeId, str]:
        """Explain, from the last view, why each non-voter does not vote and why each unfit voter still does."""
        remarks = {node: self._remark(node) for node in sorted(self._nodes)}
        return {node: text for node, text in remarks.items() if text}

    def check(self) -> None:
        """Assert the invariants that hold between steps."""
        if self._asked is not None:
            assert len(self._asked.voters) % 2, f"even number of voters: {sorted(self._asked.voters)}"
            assert not self._asked.voters & self._asked.learners, "a node is either a voter or a learner"
        for table in (self._degraded_since, self._counted_at):
            assert table.keys() <= self._nodes.keys(), "state is kept for an unknown node"

    # --- observations ---------------------------------------------------------------------------------------------

    def _remember(self, view: View) -> None:
        assert view.followers.keys() >= view.config.members - {self._own}, "the view lacks a member's progress"
        now = self._now
        is_first = self._view is None
        voters = view.config.voters
        self._view = view
        self._check = Instant(now + POLL_INTERVAL)
        self._nodes = {node.id: node for node in view.nodes}
        self._degraded_since = {
            node.id: self._degraded_since.get(node.id, now) for node in view.nodes if DEGRADING & {*node.conditions}
        }
        self._behind_since = {
            node: self._behind_since.get(node, now)
            for node in view.config.learners - {self._own}
            if view.followers[node].caught_up_since is None
        }
        self._avoided_since = {id: at for id, at in self._avoided_since.items() if now - at < AVOIDED_FOR}
        counted: dict[NodeId, Instant] = {}
        for node in view.nodes:
            if node.state == "left":
                continue
            if node.wish != "no" or (is_first and node.id in voters):
                counted[node.id] = now
            elif node.id in self._counted_at:
                counted[node.id] = self._counted_at[node.id]
        self._counted_at = counted

    @property
    def _config(self) -> Config:
        assert self._view is not None
        return self._view.config

    def _silence(self, node: NodeId) -> float:
        assert self._view is not None
        return 0.0 if node == self._own else self._now - self._view.followers[node].silent_since

    def _is_up(self, node: NodeId) -> bool:
        """Return whether a Raft member is alive and responding."""
        seen = self._nodes.get(node)
        return node == self._own or (
            seen is not None and seen.state == "alive" and self._silence(node) < ANSWERS_WITHIN
        )

    def _may_be_busy(self, node: NodeId) -> bool:
        seen = self._nodes.get(node)
        return seen is not None and seen.state in ("alive", "suspect") and self._silence(node) < BUSY_FOR

    def _gone(self, node: NodeId) -> str:
        seen = self._nodes.get(node)
        if seen is None:
            return "was removed from the cluster"
        return "has left" if seen.state == "left" else ""

    def _dead(self, node: NodeId) -> str:
        """Return why a member counts as dead, or an empty string. A lost node that responds has returned."""
        if text := self._gone(node):
            return text
        if self._nodes[node].is_lost and not self._is_up(node):
            return "is lost"
        if self._is_distrusted(node):
            return "has lost all or part of its log"
        silence = self._silence(node)
        return f"has not responded for {format_duration(silence)}" if silence >= SILENT_FOR else ""

    def _is_distrusted(self, node: NodeId) -> bool:
        assert self._view is not None
        return node != self._own and self._view.followers[node].is_distrusted

    def _broken(self, node: NodeId) -> str:
        """Return why a live member should be replaced, or an empty string."""
        seen = self._nodes.get(node)
        if seen is None:
            return ""  # a removed leader is alive, and `_dead` handles it
        if seen.wish == "no":
            return "has --voter no"
        if seen.is_draining:
            return "is drained"
        lasting = self._now - self._degraded_since.get(node, self._now)
        if lasting >= DEGRADED_FOR:
            return f"has been {_degraded(seen)} for {format_duration(lasting)}"
        return ""

    def _unready(self, node: NodeId) -> str:
        """Return why a standby cannot be promoted now, or an empty string."""
        assert self._view is not None
        if text := self._gone(node) or _unfit(self._nodes[node]):
            return text
        if node == self._own:
            return "is no longer a voter, but leads until a successor is elected"
        follower = self._view.followers[node]
        if not self._is_up(node):
            return f"has not responded for {format_duration(self._silence(node))}"
        if follower.caught_up_since is None:
            return f"is {follower.lag} log entries behind"
        return "" if self._now - follower.caught_up_since >= CAUGHT_UP_FOR else "has only just caught up"

    def _ready(self) -> list[NodeId]:
        return [node for node in sorted(self._config.learners) if not self._unready(node)]

    def _down(self) -> list[NodeId]:
        return [node for node in sorted(self._config.voters) if not self._is_up(node)]

    # --- changes --------------------------------------------------------------------------------------------------

    def _due(self) -> ChangeVoters | None:
        # A leaving voter is still responding and waiting for its removal, so skip the interval.
        is_left = any(self._gone(node) and self._silence(node) < ANSWERS_WITHIN for node in self._config.voters)
        may_remove = is_left or self._now - self._removed_at >= REMOVAL_INTERVAL
        found = (self._shrunk() or self._swapped() or self._reseated()) if may_remove else None
        found = found or self._handed_over()
        if found is None and not self._down():
            # Adding a voter while one is down enlarges the quorum without helping to reach it (microk8s #2348).
            found = self._grown()
            if found is None and may_remove and self._now - self._replaced_at >= REPLACEMENT_INTERVAL:
                found = self._replaced()
        return found or self._standby_change()

    def _handed_over(self) -> ChangeVoters | None:
        """Pass the only vote on before a planned stop, and back afterwards. No interval applies: nothing has failed."""
        config = self._config
        own = self._nodes.get(self._own)
        if config.voters != {self._own} or own is None or own.wish == "yes":
            return None
        takers = [self._nodes[id] for id in self._ready() if not self._nodes[id].is_stopping]
        usual = [each for each in takers if each.is_usual_voter and not own.is_usual_voter]
        if not usual and not (own.is_stopping and takers):
            return None
        taker = min(usual or takers, key=lambda each: each.wish != "yes").id
        return ChangeVoters(
            kind="return" if usual else "lend",
            voters=frozenset({taker}),
            learners=config.learners - {taker} | {self._own},
            why=f"{self._named([taker])} has returned" if usual else f"{self._named([self._own])} is about to stop",
        )

    def _shrunk(self) -> ChangeVoters | None:
        """Reduce the voters as soon as nodes leave, or an hour after they switch to `--voter no`."""
        voters = sorted(self._config.voters)
        counted = sum(self._now - at < COUNTED_FOR for at in self._counted_at.values())
        size = _odd(min(len(voters), voters_for(counted)))
        if size == len(voters):
            return None
        kept = min(combinations(voters, size), key=self._as_kept)
        return self._change(
            "shrink", frozenset(kept), f"{counted} eligible nodes need only {size} {'voter' if size == 1 else 'voters'}"
        )

    def _as_kept(self, nodes: tuple[NodeId, ...]) -> tuple[object, ...]:
        """Rank a set of voters to keep. Lower is better."""
        return (
            sum(bool(self._dead(node)) for node in nodes),
            sum(not self._is_up(node) for node in nodes),
            sum(bool(self._broken(node)) for node in nodes),
            -self._wished(nodes),
            self._crowding(nodes),
            self._own not in nodes,
            nodes,
        )

    def _swapped(self) -> ChangeVoters | None:
        pairs = [(out, into) for out in self._config.voters if self._dead(out) for into in self._ready()]
        return self._exchanged("swap", pairs, self._dead)

    def _reseated(self) -> ChangeVoters | None:
        """Temporarily reduce the voters when one must go and no node can replace it.

        A voter that lost its log must be demoted before it gets the log again, and a leaving voter before it leaves.
        """
        config = self._config
        leaving = frozenset(node for node in config.voters if self._gone(node) and self._silence(node) < ANSWERS_WITHIN)
        lost = leaving | {node for node in config.voters if self._is_distrusted(node)}
        spare = [id for id, node in self._nodes.items() if id not in config.members and not _unfit(node)]
        size = _odd(len(config.voters) - len(lost))
        spare += [node for node in config.learners if self._is_up(node) or self._may_be_busy(node)]
        if not lost or spare or lost == config.voters or len(config.voters - leaving) - size > STANDBYS_MAX:
            return None
        kept = frozenset(min(combinations(sorted(config.voters - lost), size), key=self._as_kept))
        if not Config(voters=kept).has_majority([node for node in kept if self._is_up(node)]):
            return None
        why = f"{self._named(lost)} {self._dead(min(lost))}, and no other node can vote"
        return ChangeVoters(kind="shrink", voters=kept, learners=config.voters - kept - leaving, why=why)

    def _voters_wanted(self) -> int:
        return voters_for(sum(node.wish != "no" and node.state != "left" for node in self._nodes.values()))

    def _grown(self) -> ChangeVoters | None:
        """Promote standbys in pairs, because two voters are worse than one."""
        voters = self._config.voters
        ready = self._ready()
        size = _odd(min(self._voters_wanted(), len(voters) + len(ready)))
        if size <= len(voters):
            return None

        def as_taken(nodes: tuple[NodeId, ...]) -> tuple[object, ...]:
            return -self._wished(nodes), self._crowding(voters.union(nodes)), nodes

        taken = min(combinations(ready, size - len(voters)), key=as_taken)
        return self._change("grow", voters.union(taken), f"{self._named(taken)} caught up with the log")

    def _replaced(self) -> ChangeVoters | None:
        voters = self._config.voters
        ready = self._ready()
        broken = [(out, into) for out in voters if self._broken(out) for into in ready]
        if broken:
            return self._exchanged("replace", broken, self._broken)
        now = self._crowding(voters)
        better = [
            (out, into)
            for out in voters
            for into in ready
            if self._crowding(voters - {out} | {into}) < now and self._wished([out]) <= self._wished([into])
        ]
        return self._exchanged("replace", better, lambda _: "shares a zone, rack or power supply with other voters")

    def _exchanged(
        self, kind: Literal["swap", "replace"], pairs: list[tuple[NodeId, NodeId]], why: Callable[[NodeId], str]
    ) -> ChangeVoters | None:
        if not pairs:
            return None
        voters = self._config.voters

        def as_made(pair: tuple[NodeId, NodeId]) -> tuple[object, ...]:
            out, into = pair
            return -self._wished([into]), self._crowding(voters - {out} | {into}), out == self._own, out, into

        out, into = min(pairs, key=as_made)
        text = f"{self._named([out])} {why(out)}; replaced by {self._named([into])}"
        return self._change(kind, voters - {out} | {into}, text)

    def _change(
        self, kind: Literal["grow", "swap", "replace", "shrink"], voters: frozenset[NodeId], why: str
    ) -> ChangeVoters | None:
        """Return the change, or None if the new voters would have no quorum."""
        if not Config(voters=voters).has_majority([node for node in voters if self._is_up(node)]):
            return None
        return ChangeVoters(kind=kind, voters=voters, learners=self._config.learners - voters, why=why)

    # --- standbys -------------------------------------------------------------------------------------------------

    def _standby_change(self) -> ChangeVoters | None:
        """Keep the two best candidates as standbys.

        Existing standbys win ties, and only one is replaced at a time, because a new one is useless until it catches
        up.
        """
        config = self._config
        chosen = set[NodeId]()
        pool = {node for node in config.learners if not self._gone(node) and self._nodes[node].wish != "no"}
        pool |= {id for id, node in self._nodes.items() if id not in config.members and not _unfit(node)}
        is_calm = not self._down() and not any(self._unready(node) for node in config.learners)
        while pool and len(chosen) < STANDBYS_MAX:
            rank = self._as_standby(frozenset(chosen), may_displace=is_calm and chosen <= config.learners)
            best = min(pool, key=rank)
            pool.remove(best)
            chosen.add(best)
        if chosen == config.learners:
            return None
        added = chosen - config.learners
        dropped = config.learners - chosen
        words = [f"adding {self._named(added)}"] if added else []
        words += [f"removing {self._named(dropped)}"] if dropped else []
        return ChangeVoters(
            kind="standbys", voters=config.voters, learners=frozenset(chosen), why="standbys: " + ", ".join(words)
        )

    def _as_standby(self, chosen: frozenset[NodeId], *, may_displace: bool) -> Callable[[NodeId], tuple[object, ...]]:
        """Return a key that ranks standby candidates. Lower is better."""
        learners = self._config.learners
        beside = [_domains(self._nodes[id]) for id in self._config.voters | chosen if id in self._nodes]
        crowds = [Counter(level) for level in zip(*beside, strict=True)]

        def rank(id: NodeId) -> tuple[object, ...]:
            node = self._nodes[id]
            is_new = id not in learners
            sharing = [crowd[domain] for crowd, domain in zip(crowds, _domains(node), strict=False)]
            merit = (node.wish != "yes", sharing)
            order = (merit, is_new) if may_displace else (is_new, merit)
            is_worse = id in self._avoided_since if is_new else self._is_failing(id)
            return (is_worse, *order, id)

        return rank

    def _is_failing(self, node: NodeId) -> bool:
        """Return whether any healthy node would be a better standby than this member."""
        behind = self._now - self._behind_since.get(node, self._now)
        return bool(self._dead(node) or self._broken(node)) or behind >= BEHIND_FOR

    # --- helpers --------------------------------------------------------------------------------------------------

    def _wished(self, nodes: Iterable[NodeId]) -> int:
        return sum(node in self._nodes and self._nodes[node].wish == "yes" for node in nodes)

    def _crowding(self, nodes: Iterable[NodeId]) -> Crowding:
        return crowding(self._nodes[node] for node in nodes if node in self._nodes)

    def _named(self, nodes: Iterable[NodeId]) -> str:
        return ", ".join((self._nodes[node].name if node in self._nodes else "") or node for node in sorted(nodes))

    def _remark(self, node: NodeId) -> str:
        config = self._config
        if config.voters == {node} and self._nodes[node].is_stopping and len(self._nodes) > 1:
            why = "it has --voter yes" if self._nodes[node].wish == "yes" else "no standby is ready"
            return f"keeps the only vote because {why}; the cluster has no leader while it is off"
        if node in config.voters:
            fault = self._dead(node) or self._broken(node)
            keeps = "no standby is ready" if not self._ready() else "voter changes are rate-limited"
            return f"{fault}; still a voter because {keeps}" if fault else ""
        if node in config.learners and (text := self._unready(node)):
            return f"standby; {text}"
        if node not in config.learners and (text := _unfit(self._nodes[node])):
            return text
        enough = f"{counted(len(config.voters), 'voter')} and {counted(len(config.learners), 'standby')} are enough"
        if len(config.voters) < self._voters_wanted():
            enough = "voters are added in pairs, once both have been caught up for a few seconds"
        if down := self._down():
            enough = f"no voters are added while one is down: {self._named(down)}"
        return f"standby; {enough}" if node in config.learners else enough


def _odd(number: int) -> int:
    """Round down to an odd number. An even number of voters tolerates no more failures than one fewer."""
    return max(1, number - (number + 1) % 2)


def _degraded(node: Candidate) -> str:
    return ", ".join(sorted(DEGRADING.intersection(node.conditions)))


def _unfit(node: Candidate) -> str:
    """Return why a node is not eligible now, or an empty string."""
    if node.wish == "no":
        return "has --voter no"
    if node.state is None:
        return "has not been seen yet"
    if node.state != "alive":
        return {"left": "has left", "dead": "is unreachable"}.get(node.state, f"is {node.state}")
    if node.is_lost:
        return "is lost"
    if node.is_draining:
        return "is drained"
    return f"is {text}" if (text := _degraded(node)) else ""
