"""What `gpulayer apply` remembers about the objects of one set of files."""

from msgspec import Struct

SETS_MAX = 100
MEMBERS_MAX = 5000
"""Of all sets together."""


class PlannedModel(Struct, frozen=True, kw_only=True):
    """Identifies the revision of a model's job that an apply has made, so that later ones need no hub."""

    request: str
    """The digest of the table's keys that decide which processes run."""
    processes: str
    """The digest of those keys of the specification that the plan has chosen."""
    names: tuple[str, ...]
    """The names in requests. The job lacks them while it waits to take over from another."""


class SetMember(Struct, frozen=True, kw_only=True):
    """In an old record, the fields after `declaration` have their defaults."""

    id: str
    """A job's id, a schedule's key, or else the object's name."""
    is_created: bool
    """Otherwise it was there before and has not been adopted, and is never pruned."""
    declaration: str = ""
    """For a model: the digest of all its keys."""
    set_owner: str = ""
    """Whose files have created it, or first described it. Several people's files can have one name."""
    file: str = ""
    """The name of the file that described it last."""
    is_dropped: bool = False
    """The files no longer describe it, and it waits for a prune."""
    plan: PlannedModel | None = None
    is_held: bool = False
    """The set has a chosen name and manages the object, so another such set must adopt the object to change it."""
