"""The entries of the cluster's event feed."""

from msgspec import Struct
from msgspec.structs import replace

# Keys of `Event.data`, which core/cluster/monitoring/changes.py adds.
TOPIC = "topic"
"""Marks a change. The feed keeps the newest changes of each topic, however many other events follow."""
CHANGES = "changes"
"""The old and the new values."""
HOLDER = "holder"
"""The person whose token, key or user's job has changed."""


class Event(Struct, frozen=True, kw_only=True):
    """One change. Events are ordered per source: by index for the log, and by epoch and seq for a node."""

    source: str
    """`log`, or the id of the reporting node."""
    epoch: int
    seq: int
    at_utc: float
    kind: str
    """noun.verb, as in `replica.ready`."""
    job: str = ""
    replica: int | None = None
    node: str = ""
    text: str = ""
    data: tuple[tuple[str, str], ...] = ()

    def made_by(self, actor: str, *, is_named: bool = False) -> Event:
        """Record who made the change. `is_named` says that the text already does."""
        text = self.text if is_named else f"{self.text} (by {actor})"
        return replace(self, text=text, data=(*self.data, ("by", actor)))
