"""Describe why files must stay, as the leader tells the nodes. core/views/needed_files.py explains the causes."""

from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.model.ids import NodeId

_REASONS = {
    "kept": "kept by its owner",
    "protected": "kept after the end of a stateful service",
    "input": "an input of {by}",
    "weights": "the weights of {by}",
    "resume": "the checkpoint of {by}",
    "checkpoint": "its checkpoint",
    "requeue": "the files of its next attempt",
    "directory": "the directory of a live service",
    "lost": "the directory of a live service",
    "left": "left behind by a live service",
    "unreported": "left behind by a live service",
    "restore": "newer than the restored backup",
    "transfer": "being copied",
}


class Place(NamedTuple):
    """One sandbox of a job."""

    node: NodeId
    replica: int
    attempt: int


class Need(Struct, frozen=True, omit_defaults=True):
    """A reason why files of a job must stay."""

    cause: str
    """No Literal, because a node must also respect the causes of a later release's leader."""
    by: str = ""
    """The name of the job that needs them."""
    places: tuple[Place, ...] | None = None
    """None for all of the job's sandboxes."""

    @property
    def reason(self) -> str:
        return _REASONS.get(self.cause, "needed").format(by=self.by or "a live job")

    @property
    def yields_to_discard(self) -> bool:
        """Whether the files are needed only for their owner's sake, who may therefore discard them."""
        return self.cause in ("kept", "protected", "left", "unreported")

    @property
    def is_of_left_files(self) -> bool:
        """Whether a live service has left the directory behind, so that only its own files there matter."""
        return self.cause in ("left", "unreported")

    def on_node(self, node: NodeId | None) -> Need:
        if self.places is None:
            return self
        return replace(self, places=tuple(each for each in self.places if each.node == node))

    def covers(self, replica: int, attempt: int) -> bool:
        return self.places is None or any((each.replica, each.attempt) == (replica, attempt) for each in self.places)
