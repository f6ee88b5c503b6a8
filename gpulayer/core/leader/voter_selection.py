"""Who votes and who stands by: which change of the log's members is due, one at a time, and why.

Stands on consensus, and knows no more of it than what a configuration is. Gossip's word and the log's are input, the
committed configuration is the truth: the leader alone asks, and consensus may still say no. Standbys are learners: they
have the log and do not vote. A vote that is to be replaced is taken over in one step by a standby that has the log
already, so that a change never needs more nodes than are there (Ongaro's dissertation, §4.2.1 and §4.3).
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from itertools import combinations
from typing import Literal, TypeAlias, assert_never

from msgspec import Struct

from gpulayer.core.cluster.applied import counted
from gpulayer.core.consensus.configuration import Config
from gpulayer.model.ids import NodeId
from gpulayer.model.member import MemberState
from gpulayer.model.units import Duration, Instant, format_duration

VoterWish: TypeAlias = Literal["yes", "no", "auto"]
Crowding: TypeAlias = tuple[int, ...]

STANDBYS_MAX = 2
# What a leader sees of its followers changes with every heartbeat: it is asked this often, at least.
LOOK_INTERVAL = Duration(1.0)
# Ten heartbeats.
ANSWERS_WITHIN = Duration(1.0)
CAUGHT_UP_FOR = Duration(2.0)
# So long a standby that does not answer is waited for, before fewer vote for want of it.
BUSY_FOR = Duration(5.0)
# Longer than a daemon takes to start anew, or a switch.
SILENT_FOR = Duration(60.0)
DEGRADED_FOR = Duration(60.0)
# A standby that is still behind may be fetching a snapshot on a slow disk. To begin anew with another is no faster.
BEHIND_FOR = Duration(600.0)
# What did not answer as a member may be alive to gossip all the same, with a broken disk: others are tried before it.
AVOIDED_FOR = Duration(600.0)
# Between two steps that take a vote from somebody: the next one is to see what has become of this one.
REMOVAL_INTERVAL = Duration(30.0)
REPLACEMENT_INTERVAL = Duration(300.0)
# So long a node that does not want to vote any more is counted as if it did: two halves of a cluster, each of which
# takes votes from the other in turn, end without a majority for good.
COUNTED_FOR = Duration(3600.0)
RETRY_DELAY = Duration(1.0)
DEGRADING = frozenset({"sluggish", "impaired", "tcp_impaired", "disk_low", "duplicate"})


class Candidate(Struct, frozen=True, kw_only=True):
    """An admitted node."""

    id: NodeId
    name: str = ""
    wish: VoterWish = "auto"
    """`yes` goes before `auto` where a vote is to be given; it takes none from anybody."""
    labels: tuple[tuple[str, str], ...] = ()
    """`zone`, `rack` and `power` say what it fails together with."""
    state: MemberState | None = "alive"
    """By gossip; None: it was not seen yet."""
    is_lost: bool = False
    """Its loss is committed, and it has not come back since."""
    is_draining: bool = False
    conditions: tuple[str, ...] = ()


class Follower(Struct, frozen=True, kw_only=True):
    """Another member of the log, as its leader sees it."""

    silent_since: Instant
    """Its last answer; before the first one, and where that is later: the beginning of its session, the election, the
    end of the last time that the leader's process stood still."""
    caught_up_since: Instant | None = None
    lag: int = 0
    """Committed entries that it lacks; for people."""
    is_distrusted: bool = False
    """Its disk holds less than it has promised to keep: it is not heard, and lives."""


class View(Struct, frozen=True, kw_only=True):
    """All that a leader sees now, in any order."""

    config: Config
    is_changing: bool = False
    """`config` is not the committed one, or not to rest on: a change is under way, or the term has only begun."""
    has_majority: bool
    """A majority has answered just now. A leader that does not know whether it still is one changes nothing."""
    nodes: tuple[Candidate, ...]
    """Whoever is admitted, each once."""
    followers: Mapping[NodeId, Follower]
    """Of all members but the leader."""


class Looked(Struct, frozen=True, kw_only=True):
    """Whenever something of it has changed, and at the deadline at the latest."""

    view: View


class ChangeCommitted(Struct, frozen=True, kw_only=True):
    """The last ChangeVoters is the configuration now."""


class ChangeDeclined(Struct, frozen=True, kw_only=True):
    """Nothing was done about the last ChangeVoters."""


VotersEvent: TypeAlias = Looked | ChangeCommitted | ChangeDeclined


class ChangeVoters(Struct, frozen=True, kw_only=True):
    """These shall be the members. Answered by ChangeCommitted or ChangeDeclined; before that there is no other.

    grow: standbys become voters. swap: one takes the place of a voter that is dead; replace: of one that lives.
    shrink: fewer nodes need fewer voters. standbys: the voters stay.
    """

    kind: Literal["grow", "swap", "replace", "shrink", "standbys"]
    voters: frozenset[NodeId]
    learners: frozenset[NodeId]
    why: str
    """A sentence for people."""


def voters_for(nodes: int) -> int:
    """How many voters so many nodes that may vote should have. Two could not lose any: one is better."""
    if nodes < 3:
        return 1
    return 3 if nodes < 7 else 5


def crowding(nodes: Iterable[Candidate]) -> Crowding:
    """How many pairs of these share a zone, a rack, a power supply; less is better, and the first number counts most.
    Racks and supplies have their names within a zone. Who has not said where it is, is where the others are that have
    not."""
    domains = [_domains(node) for node in nodes]
    return tuple(sum(math.comb(n, 2) for n in Counter(level).values()) for level in zip(*domains, strict=True))


def _domains(node: Candidate) -> tuple[tuple[str, ...], ...]:
    labels = dict(node.labels)
    zone = labels.get("zone", "")
    return ((zone,), (zone, labels.get("rack", "")), (zone, labels.get("power", "")))


class Voters:
    """Views in, changes out. A new one for each election: it counts from there, and so never too early.

    The deadline asks for another Looked, and not for a Tick: an old view says nothing about who answers now.
    """

    def __init__(self, own: NodeId, now: Instant) -> None:
        self._own = own
        self._now = now
        self._view: View | None = None
        self._nodes: dict[NodeId, Candidate] = {}
        self._asked: ChangeVoters | None = None
        self._retry_at: Instant = now
        self._look_at: Instant = now
        self._removed_at = -math.inf
        self._replaced_at: float = now
        self._degraded_since: dict[NodeId, Instant] = {}
        self._behind_since: dict[NodeId, Instant] = {}
        self._avoided_since: dict[NodeId, Instant] = {}
        self._counted_at: dict[NodeId, Instant] = {}
        """Of whoever is here: when it last was one that may vote."""

    @property
    def deadline(self) -> Instant:
        return self._look_at

    def step(self, event: VotersEvent, now: Instant) -> list[ChangeVoters]:
        self._now = now
        match event:
            case Looked(view=view):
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
                self._look_at = now
                return []
            case ChangeDeclined():
                self._asked = None
                self._retry_at = Instant(now + RETRY_DELAY)
                return []
            case _:
                assert_never(event)

    def explain(self) -> dict[NodeId, str]:
        """By the last view: of each node that does not vote, why; of each voter that should not be one, what keeps
        it."""
        told = {node: self._told(node) for node in sorted(self._nodes)}
        return {node: text for node, text in told.items() if text}

    def check(self) -> None:
        """Asserts what must hold between two steps."""
        if self._asked is not None:
            assert len(self._asked.voters) % 2, f"{sorted(self._asked.voters)} can lose no more than one fewer could"
            assert not self._asked.voters & self._asked.learners, "a node is either a voter or a learner"
        for table in (self._degraded_since, self._counted_at):
            assert table.keys() <= self._nodes.keys(), "something is remembered of a node that is none"

    # --- what is seen ---------------------------------------------------------------------------------------------

    def _remember(self, view: View) -> None:
        assert view.followers.keys() >= view.config.members - {self._own}, "a member is followed by its leader"
        now, is_first, voters = self._now, self._view is None, view.config.voters
        self._view = view
        self._look_at = Instant(now + LOOK_INTERVAL)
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
        """Of a member."""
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
            return "is no node of the cluster any more"
        return "has left" if seen.state == "left" else ""

    def _dead(self, node: NodeId) -> str:
        """Why a member is to be given up; empty: it is not. One whose loss is committed and that answers is back."""
        if text := self._gone(node):
            return text
        if self._nodes[node].is_lost and not self._is_up(node):
            return "is lost"
        if self._is_distrusted(node):
            return "has lost its log, or a part of it"
        silence = self._silence(node)
        return f"has not answered for {format_duration(silence)}" if silence >= SILENT_FOR else ""

    def _is_distrusted(self, node: NodeId) -> bool:
        assert self._view is not None
        return node != self._own and self._view.followers[node].is_distrusted

    def _broken(self, node: NodeId) -> str:
        """Why a member that lives should be none; empty: it should."""
        seen = self._nodes.get(node)
        if seen is None:
            return ""  # a leader that was removed lives, and is given up as such
        if seen.wish == "no":
            return "is not to vote (--voter no)"
        if seen.is_draining:
            return "is drained"
        lasting = self._now - self._degraded_since.get(node, self._now)
        if lasting >= DEGRADED_FOR:
            return f"has been {_degraded(seen)} for {format_duration(lasting)}"
        return ""

    def _unready(self, node: NodeId) -> str:
        """Why a standby cannot become a voter now; empty: it can."""
        assert self._view is not None
        if text := self._gone(node) or _unfit(self._nodes[node]):
            return text
        if node == self._own:
            return "has given its vote away, and leads until another does"
        follower = self._view.followers[node]
        if not self._is_up(node):
            return f"has not answered for {format_duration(self._silence(node))}"
        if follower.caught_up_since is None:
            return f"lacks {follower.lag} entries of the log yet"
        return "" if self._now - follower.caught_up_since >= CAUGHT_UP_FOR else "has only just caught up"

    def _ready(self) -> list[NodeId]:
        return [node for node in sorted(self._config.learners) if not self._unready(node)]

    def _down(self) -> list[NodeId]:
        return [node for node in sorted(self._config.voters) if not self._is_up(node)]

    # --- what is due ----------------------------------------------------------------------------------------------

    def _due(self) -> ChangeVoters | None:
        # Whoever leaves waits for it, and answers still: nothing about that has to be found out.
        is_left = any(self._gone(node) and self._silence(node) < ANSWERS_WITHIN for node in self._config.voters)
        may_remove = is_left or self._now - self._removed_at >= REMOVAL_INTERVAL
        found = (self._shrunk() or self._swapped() or self._reseated()) if may_remove else None
        if found is None and not self._down():
            # A voter more while one is down would make the majority larger, and not more able (microk8s #2348).
            found = self._grown()
            if found is None and may_remove and self._now - self._replaced_at >= REPLACEMENT_INTERVAL:
                found = self._replaced()
        return found or self._restocked()

    def _shrunk(self) -> ChangeVoters | None:
        """The number of voters falls as soon as nodes leave, and an hour after they only do not want to vote."""
        voters = sorted(self._config.voters)
        counted = sum(self._now - at < COUNTED_FOR for at in self._counted_at.values())
        size = _odd(min(len(voters), voters_for(counted)))
        if size == len(voters):
            return None
        kept = min(combinations(voters, size), key=self._as_kept)
        return self._change("shrink", frozenset(kept), f"{counted} nodes that may vote need no more than {size}")

    def _as_kept(self, nodes: tuple[NodeId, ...]) -> tuple[object, ...]:
        """The least is best to keep."""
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
        """Whoever has lost its log has to give up its vote before it is given the log again, and who leaves before it
        goes. Where nobody is there to take it, fewer vote until somebody is."""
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
        why = f"{self._named(lost)} {self._dead(min(lost))}, and nobody else is there to vote"
        return ChangeVoters(kind="shrink", voters=kept, learners=config.voters - kept - leaving, why=why)

    def _voters_wanted(self) -> int:
        return voters_for(sum(node.wish != "no" and node.state != "left" for node in self._nodes.values()))

    def _grown(self) -> ChangeVoters | None:
        """From one to three at once: two voters would be worse than one."""
        voters, ready = self._config.voters, self._ready()
        size = _odd(min(self._voters_wanted(), len(voters) + len(ready)))
        if size <= len(voters):
            return None

        def as_taken(nodes: tuple[NodeId, ...]) -> tuple[object, ...]:
            return -self._wished(nodes), self._crowding(voters.union(nodes)), nodes

        taken = min(combinations(ready, size - len(voters)), key=as_taken)
        return self._change("grow", voters.union(taken), f"{self._named(taken)} have the log")

    def _replaced(self) -> ChangeVoters | None:
        voters, ready = self._config.voters, self._ready()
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
        return self._exchanged("replace", better, lambda _: "shares a zone, a rack or a power supply with others")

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
        text = f"{self._named([out])} {why(out)}; {self._named([into])} has the log"
        return self._change(kind, voters - {out} | {into}, text)

    def _change(
        self, kind: Literal["grow", "swap", "replace", "shrink"], voters: frozenset[NodeId], why: str
    ) -> ChangeVoters | None:
        """Unless too few of these are up to agree on anything."""
        if not Config(voters=voters).has_majority([node for node in voters if self._is_up(node)]):
            return None
        return ChangeVoters(kind=kind, voters=voters, learners=self._config.learners - voters, why=why)

    # --- standbys -------------------------------------------------------------------------------------------------

    def _restocked(self) -> ChangeVoters | None:
        """Two standbys, of those that would make the best voters. The ones there are stay where nothing speaks for
        another, and one at a time gives way to a better one: a standby without the log is of no use."""
        config, chosen = self._config, set[NodeId]()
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
        added, dropped = chosen - config.learners, config.learners - chosen
        words = [f"{self._named(added)} shall have the log"] if added else []
        words += [f"{self._named(dropped)} shall not any more"] if dropped else []
        return ChangeVoters(
            kind="standbys", voters=config.voters, learners=frozenset(chosen), why="standbys: " + ", ".join(words)
        )

    def _as_standby(self, chosen: frozenset[NodeId], *, may_displace: bool) -> Callable[[NodeId], tuple[object, ...]]:
        """The least is best to add."""
        learners = self._config.learners
        beside = [_domains(self._nodes[id]) for id in self._config.voters | chosen if id in self._nodes]
        crowds = [Counter(level) for level in zip(*beside, strict=True)]

        def rank(id: NodeId) -> tuple[object, ...]:
            node, is_new = self._nodes[id], id not in learners
            sharing = [crowd[domain] for crowd, domain in zip(crowds, _domains(node), strict=False)]
            merit = (node.wish != "yes", sharing)
            order = (merit, is_new) if may_displace else (is_new, merit)
            is_worse = id in self._avoided_since if is_new else self._is_failing(id)
            return (is_worse, *order, id)

        return rank

    def _is_failing(self, node: NodeId) -> bool:
        """Of a member: any other node that is well would make a better standby."""
        behind = self._now - self._behind_since.get(node, self._now)
        return bool(self._dead(node) or self._broken(node)) or behind >= BEHIND_FOR

    # --- words ----------------------------------------------------------------------------------------------------

    def _wished(self, nodes: Iterable[NodeId]) -> int:
        return sum(node in self._nodes and self._nodes[node].wish == "yes" for node in nodes)

    def _crowding(self, nodes: Iterable[NodeId]) -> Crowding:
        return crowding(self._nodes[node] for node in nodes if node in self._nodes)

    def _named(self, nodes: Iterable[NodeId]) -> str:
        return ", ".join((self._nodes[node].name if node in self._nodes else "") or node for node in sorted(nodes))

    def _told(self, node: NodeId) -> str:
        config = self._config
        if node in config.voters:
            fault = self._dead(node) or self._broken(node)
            keeps = "no standby is ready" if not self._ready() else "votes change hands slowly"
            return f"{fault}; it still votes: {keeps}" if fault else ""
        if node in config.learners and (text := self._unready(node)):
            return f"stands by, {text}"
        if node not in config.learners and (text := _unfit(self._nodes[node])):
            return text
        enough = f"{counted(len(config.voters), 'voter')} and {counted(len(config.learners), 'standby')} are enough"
        if len(config.voters) < self._voters_wanted():
            enough = "voters are added two at a time, once both have had the log for some seconds"
        if down := self._down():
            enough = f"nobody is made a voter beside others while one is down: {self._named(down)}"
        return f"stands by, {enough}" if node in config.learners else enough


def _odd(number: int) -> int:
    """An even number of voters can lose no more of them than one fewer."""
    return max(1, number - (number + 1) % 2)


def _degraded(node: Candidate) -> str:
    return ", ".join(sorted(DEGRADING.intersection(node.conditions)))


def _unfit(node: Candidate) -> str:
    """Why a node is not taken now; empty: it may be."""
    if node.wish == "no":
        return "is not to vote (--voter no)"
    if node.state is None:
        return "was not seen yet"
    if node.state != "alive":
        return {"left": "has left", "dead": "does not answer"}.get(node.state, f"is {node.state}")
    if node.is_lost:
        return "is lost"
    if node.is_draining:
        return "is drained"
    return f"is {text}" if (text := _degraded(node)) else ""
