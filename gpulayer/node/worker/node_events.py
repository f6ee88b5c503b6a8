"""What happens on this node, for people: into its feed, from which events are passed on (event_relay.py)."""

from __future__ import annotations

import time
from collections.abc import Callable

import structlog
from msgspec.structs import replace

from gpulayer.core.gossip.messages import MemberChanged
from gpulayer.core.leader.node_loss import Braked
from gpulayer.core.replica.messages import Announce
from gpulayer.model.event import Event
from gpulayer.model.ids import NODE_ID_PATTERN, AttemptId, NodeId
from gpulayer.runtime.storage.event_store import EventStore

log = structlog.get_logger()


class OwnEvents:
    """Numbered in the order in which they happen, of one run of the daemon."""

    def __init__(self, events: EventStore, *, node: NodeId, name: str, epoch: int) -> None:
        self._events, self._node, self._name, self._epoch = events, node, name, epoch
        self._seq = 0
        self._untold: dict[NodeId, MemberChanged] = {}
        """Changes that no leader was there to tell: of the leader itself, and while there was none."""

    def announce(self, attempt: AttemptId, said: Announce, *, to_feed: bool) -> None:
        """What a life cycle says. Not `to_feed`: somebody else tells it, and here it is logged alone."""
        replica = attempt.replica
        log.info(said.kind, job=replica.job, replica=replica.index, attempt=attempt.attempt, text=said.text)
        if to_feed:
            data = (*said.data, ("attempt", str(attempt.attempt)))
            self._add(said.kind, said.text, self._name, data, job=replica.job, replica=replica.index)

    def keep_of_member(self, change: MemberChanged) -> None:
        """For the case that this node is the next to lead."""
        known = self._untold.get(change.after.id)
        self._untold[change.after.id] = change if known is None else replace(change, before=known.before)

    def leader_named(self, leader: NodeId) -> None:
        """Another one leads, and tells it: unless it is the one whose end is kept, named by somebody who has not heard
        of that yet."""
        of_leader = self._untold.get(leader)
        if of_leader is None or of_leader.after.state == "alive":
            self._untold.clear()

    def tell_kept(self, name_of: Callable[[NodeId], str]) -> None:
        """This node leads from now on."""
        untold, self._untold = self._untold, {}
        for change in untold.values():
            self.tell_of_member(change, name_of)

    def tell_of_member(
        self, change: MemberChanged, name_of: Callable[[NodeId], str], *, host_answers: bool = False
    ) -> None:
        """By the leader alone, so that each change is told once. `name_of`: what members are called. `host_answers`:
        whether something on the host of one that is not alive does."""
        before, after = change.before, change.after
        if before is not None and before.state == after.state and before.run == after.run:
            return
        is_hung = after.cause == "silent" and host_answers
        dead = "unsupervised" if after.cause == "daemon" or is_hung else "silent"
        kind = dead if after.state == "dead" else after.state
        data = (("id", after.id), ("epoch", str(after.run.epoch)))
        name, why = name_of(after.id), NODE_ID_PATTERN.sub(lambda found: name_of(NodeId(found[0])), change.text)
        if is_hung:
            why = "its host answers, but its daemon does not: it may hang"
        self._add(f"node.{kind}", f"node {name} is {kind}: {why}", name, data)

    def tell_of_lead(self, term: int) -> None:
        """This node was elected, or handed the lead."""
        self._add("leader.elected", f"node {self._name} leads, in term {term}", self._name, (("term", str(term)),))

    def tell_of_brake(self, said: Braked) -> None:
        """Many nodes at once are silent to the leader."""
        kind = "losses.held" if said.is_on else "losses.resumed"
        log.warning(kind, text=said.text)
        self._add(kind, said.text, self._name, ())

    def tell_of_plan(self, text: str) -> None:
        """A plan that is not what this node makes of the same log."""
        log.error("plan.differs", text=text)
        self._add("plan.differs", text, self._name, ())

    def tell_of_log(self, text: str) -> None:
        """What was acknowledged is not there any more."""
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
