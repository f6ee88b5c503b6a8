"""What the others have promised, remembered: a disk that holds less than its node has once said is wiped or set back.

Such a node would vote as if it had never promised anything, and committed entries could be lost (dragonboat #256). So a
voter is heard only after its disk was compared with what is remembered here. A majority that is set back at once
cannot be found out so.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from msgspec import Struct

from gpulayer.core.consensus.messages import Appended, Message, VoteAnswered, VoteAsked
from gpulayer.model.ids import NodeId


class DiskHeld(Struct, frozen=True, kw_only=True):
    """What a log's disk held when its node's run began."""

    epoch: int
    """Of that run."""
    generation: int
    """Of the cluster: a log of an older one has no say in this one."""
    term: int
    last_index: int
    is_lost: bool = False
    """The node had a log, and it is not there."""
    is_restored: bool = False
    """It came out of a backup, and no other node has taken it over yet."""
    is_led: bool = False
    """Somebody leads the cluster by this log, or did a moment ago."""

    def is_needless_beside(self, other: DiskHeld) -> bool:
        """A backup was restored, and the cluster that it is of goes on: it would lose all that it has done since."""
        return self.is_restored and other.is_led and 0 < other.generation < self.generation

    def is_outdated_by(self, other: DiskHeld) -> bool:
        """Whether the cluster was recovered without the log here: it is to be given up, before anything is said."""
        return other.generation > self.generation > 0


class Mark(Struct, frozen=True, kw_only=True):
    """The most that a node has said it has on its disk: in `term` all up to `index`."""

    epoch: int
    term: int = 0
    index: int = 0


class Marks:
    """Of every other member of the log."""

    def __init__(self, known: Mapping[NodeId, Mark] | None = None) -> None:
        self._marks = dict(known or {})

    @property
    def known(self) -> Mapping[NodeId, Mark]:
        return self._marks

    def heard(self, node: NodeId, epoch: int, message: Message) -> None:
        """Of a node whose disk was found good. What these say is on the disk of whoever says it."""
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
        """Why this disk is not to be trusted; empty: it is, from now on in this run. `is_elector`: its vote counts."""
        if disk.is_needless_beside(own):
            return "its log came out of a backup, and the cluster goes on without"
        if disk.is_outdated_by(own):
            return "its log is that of before the cluster was recovered"
        if own.is_outdated_by(disk):
            return "this node gives up its own log first"
        mark = self._marks.get(node)
        if disk.is_lost and is_elector:
            return "its log is lost, and it has promised what was in it"
        if mark is not None and is_elector:
            if disk.epoch < mark.epoch:
                return f"its disk is set back: it starts for the {disk.epoch}th time, after the {mark.epoch}th"
            if disk.epoch > mark.epoch and (disk.term, disk.last_index) < (mark.term, mark.index):
                return (
                    f"its disk is set back: it holds entry {disk.last_index} of term {disk.term}, and has promised to "
                    f"keep entry {mark.index} of term {mark.term}"
                )
        if mark is None or not is_elector:
            self._marks[node] = Mark(epoch=disk.epoch, term=disk.term, index=0)
        elif disk.epoch > mark.epoch:
            self._marks[node] = Mark(epoch=disk.epoch, term=mark.term, index=mark.index)
        return ""

    def keep(self, members: Collection[NodeId]) -> None:
        """Whoever is of the log no more may come back with an empty one."""
        self._marks = {node: mark for node, mark in self._marks.items() if node in members}
