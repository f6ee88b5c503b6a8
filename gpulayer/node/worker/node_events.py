"""Record this node's events in its local feed, from which event_relay.py forwards them."""

import time
from collections.abc import Callable

import structlog
from msgspec.structs import replace

from gpulayer.core.gossip.messages import MemberChanged
from gpulayer.core.leader.nodes.node_loss import FailoverPauseChanged
from gpulayer.core.replica.messages import Announce
from gpulayer.model.ids import NODE_ID_PATTERN, AttemptId, NodeId
from gpulayer.model.state.event import Event
from gpulayer.runtime.storage.event_store import EventStore

log = structlog.get_logger()

ACCESS_SECONDS = 60.0


class NodeEvents:
    """Numbers and stores the events of one daemon run."""

    def __init__(self, events: EventStore, *, node: NodeId, name: str, epoch: int) -> None:
        self._events = events
        self._node = node
        self._name = name
        self._epoch = epoch
        self._seq = 0
        self._accessed_at: dict[tuple[AttemptId, str], float] = {}
        self._unreported: dict[NodeId, MemberChanged] = {}
        """Membership changes that no leader has reported: the leader's own, and those during an election."""

    def announce(self, attempt: AttemptId, announcement: Announce, *, to_feed: bool) -> None:
        """Log a lifecycle event, and add it to the feed unless the replicated log reports it (`to_feed`)."""
        replica = attempt.replica
        log.info(
            announcement.kind, job=replica.job, replica=replica.index, attempt=attempt.attempt, text=announcement.text
        )
        if to_feed:
            data = (*announcement.data, ("attempt", str(attempt.attempt)))
            self._add(announcement.kind, announcement.text, self._name, data, job=replica.job, replica=replica.index)

    def report_access(self, attempt: AttemptId, kind: str, text: str, *, by: str, is_frequent: bool) -> None:
        """Record that a user has reached into a replica. A frequent access is recorded once a minute."""
        text = f"{by} {text}"
        if is_frequent:
            now = time.monotonic()
            self._accessed_at = {key: at for key, at in self._accessed_at.items() if now - at < ACCESS_SECONDS}
            if self._accessed_at.setdefault((attempt, text), now) != now:
                return
        self.announce(attempt, Announce(kind=kind, text=text, data=(("by", by),)), to_feed=True)

    def keep_member_change(self, change: MemberChanged) -> None:
        """Keep a membership change, in case this node becomes the next leader."""
        known = self._unreported.get(change.after.id)
        self._unreported[change.after.id] = change if known is None else replace(change, before=known.before)

    def leader_named(self, leader: NodeId) -> None:
        """Drop the kept changes, which another leader reports, unless that leader is known to be down."""
        of_leader = self._unreported.get(leader)
        if of_leader is None or of_leader.after.state == "alive":
            self._unreported.clear()

    def report_kept(self, name_of: Callable[[NodeId], str]) -> None:
        """Report the kept changes, now that this node is the leader."""
        unreported = self._unreported
        self._unreported = {}
        for change in unreported.values():
            self.report_member(change, name_of)

    def report_member(
        self, change: MemberChanged, name_of: Callable[[NodeId], str], *, host_answers: bool = False
    ) -> None:
        """Report a membership change. Only the leader does this, so that each appears once."""
        before = change.before
        after = change.after
        if before is not None and before.state == after.state and before.run == after.run:
            return
        is_hung = after.cause == "silent" and host_answers
        dead = "unsupervised" if after.cause == "daemon" or is_hung else "silent"
        kind = dead if after.state == "dead" else after.state
        data = (("id", after.id), ("epoch", str(after.run.epoch)))
        name = name_of(after.id)
        why = NODE_ID_PATTERN.sub(lambda found: name_of(NodeId(found[0])), change.text)
        if is_hung:
            why = "the host is up but the daemon does not respond and may be hung"
        self._add(f"node.{kind}", f"node {name} is {kind}: {why}", name, data)

    def report_election(self, term: int) -> None:
        self._add(
            "leader.elected", f"node {self._name} is the leader for term {term}", self._name, (("term", str(term)),)
        )

    def report_throttle(self, announcement: FailoverPauseChanged) -> None:
        """Report that failover is throttled because many nodes are silent at once, or that it has resumed."""
        kind = "losses.held" if announcement.is_on else "losses.resumed"
        log.warning(kind, text=announcement.text)
        self._add(kind, announcement.text, self._name, ())

    def report_plan_difference(self, text: str) -> None:
        """Report a leader's plan that differs from what this node computes from the same log."""
        log.error("plan.differs", text=text)
        self._add("plan.differs", text, self._name, ())

    def report_lost_entries(self, text: str) -> None:
        """Report that acknowledged log entries are missing from the disk."""
        self._add("log.shortened", text, self._name, ())

    def _add(
        self,
        kind: str,
        text: str,
        node: str,
        data: tuple[tuple[str, str], ...],
        *,
        job: str = "",
        replica: int | None = None,
    ) -> None:
        self._seq += 1
        self._events.add(
            [
                Event(
                    source=self._node,
                    epoch=self._epoch,
                    seq=self._seq,
                    at_utc=time.time(),
                    kind=kind,
                    job=job,
                    replica=replica,
                    node=node,
                    text=text,
                    data=data,
                )
            ]
        )
