"""Track each peer's highest acknowledged term and index, to detect a wiped or rolled-back disk.

Such a node would vote as if it had acknowledged nothing, which could lose committed entries (dragonboat #256). A
voter's messages are therefore accepted only after its disk is checked against these high-water marks. A rollback of a
whole quorum at once cannot be detected.
"""

from collections.abc import Collection, Mapping

from msgspec import Struct

from gpulayer.core.consensus.messages import Appended, Message, VoteAnswered, VoteAsked
from gpulayer.model.ids import NodeId


class DiskHeld(Struct, frozen=True, kw_only=True):
    """What a node's disk held when its run began."""

    epoch: int
    generation: int
    """The cluster's generation. A log of an older generation is ignored."""
    term: int
    last_index: int
    is_lost: bool = False
    """The node had a log, which is now missing."""
    is_restored: bool = False
    """The log came from a backup, and no other node has replicated it yet."""
    is_led: bool = False
    """The log's cluster has a leader, or had one recently."""

    def is_needless_beside(self, other: DiskHeld) -> bool:
        """Return whether this is a restored backup of a cluster that is still running, whose changes it would erase."""
        return self.is_restored and other.is_led and 0 < other.generation < self.generation

    def is_outdated_by(self, other: DiskHeld) -> bool:
        """Return whether the cluster was recovered without this log, which must then be discarded."""
        return other.generation > self.generation > 0


class Mark(Struct, frozen=True, kw_only=True):
    """A peer's high-water mark: the highest term and index that it has acknowledged as durable."""

    epoch: int
    term: int = 0
    index: int = 0


class HighWaterMarks:
    """The high-water marks of all other members."""

    def __init__(self, known: Mapping[NodeId, Mark] | None = None) -> None:
        self._marks = dict(known or {})

    @property
    def known(self) -> Mapping[NodeId, Mark]:
        return self._marks

    def observe(self, node: NodeId, epoch: int, message: Message) -> None:
        """Raise a trusted peer's mark. These messages are sent only after their content is durable."""
        match message:
            case Appended(term=term, durable=index):
                self._raise(node, epoch, term, index)
            case VoteAnswered(term=term) | VoteAsked(term=term):
                self._raise(node, epoch, term, 0)
            case _:
                pass

    def _raise(self, node: NodeId, epoch: int, term: int, index: int) -> None:
        before = self._marks.get(node)
        if before is None or (before.term, before.index) < (term, index) or before.epoch < epoch:
            most = max((before.term, before.index) if before is not None else (0, 0), (term, index))
            self._marks[node] = Mark(epoch=epoch, term=most[0], index=most[1])

    def objection(self, node: NodeId, disk: DiskHeld, *, own: DiskHeld, is_elector: bool) -> str:
        """Return why a peer's disk is not trusted, or an empty string if it is trusted for the rest of its run."""
        if disk.is_needless_beside(own):
            return "its log was restored from a backup, but the cluster is still running"
        if disk.is_outdated_by(own):
            return "its log predates the recovery of the cluster"
        if own.is_outdated_by(disk):
            return "the peer must first discard its own outdated log"
        mark = self._marks.get(node)
        if disk.is_lost and is_elector:
            return "its log is lost, including entries that it had acknowledged"
        if mark is not None and is_elector:
            if disk.epoch < mark.epoch:
                return f"its disk was rolled back: its start count is {disk.epoch}, but was already {mark.epoch}"
            if disk.epoch > mark.epoch and (disk.term, disk.last_index) < (mark.term, mark.index):
                return (
                    f"its disk was rolled back: it holds entry {disk.last_index} of term {disk.term}, but had "
                    f"acknowledged entry {mark.index} of term {mark.term}"
                )
        if mark is None or not is_elector:
            self._marks[node] = Mark(epoch=disk.epoch, term=disk.term, index=0)
        elif disk.epoch > mark.epoch:
            self._marks[node] = Mark(epoch=disk.epoch, term=mark.term, index=mark.index)
        return ""

    def keep(self, members: Collection[NodeId]) -> None:
        """Forget the marks of former members, which may return with an empty log."""
        self._marks = {node: mark for node, mark in self._marks.items() if node in members}
