"""Detect a cloned node: a second daemon that runs on a copy of a data directory, as from a disk image.

A clone starts with a higher epoch than the original, so gossip would take it for a restart. A starting node therefore
asks some peers first. A peer that knows an earlier run at another address pings that run, and answers:

- `duplicate_id` if the run replies. The starting daemon exits.
- `undecided` if the run is silent but its link is open, as with a paused process. The daemon asks again.
- nothing otherwise. A restart at the same address is accepted without a ping.
"""

from collections.abc import Collection, Sequence
from typing import Final, Literal

from gpulayer.model.nodes.address import Address
from gpulayer.model.nodes.member import RESTARTING, Member, Run

CLONE: Final = "duplicate_id"
UNDECIDED: Final = "undecided"


def may_be_clone(known: Member, run: Run, advertised: Sequence[Address], source: Address) -> bool:
    """Return whether `run`, connecting from `source`, conflicts with a run that may still be alive elsewhere."""
    if known.run == run or known.state in ("dead", "left") or known.flags & RESTARTING or not known.addresses:
        return False
    # The advertised address alone proves nothing: it may have been copied too.
    return known.addresses[0] not in advertised or known.addresses[0].host != source.host


def has_replied(pinged: Run, current: Member | None, pinged_at: float) -> bool | None:
    """Return True if the pinged run was seen since `pinged_at`, False if it is gone, and None to keep waiting."""
    if current is None or current.run != pinged or current.state == "left":
        return False
    return True if current.last_seen_at > pinged_at else None


def verdict(pinged: Run, *, replied: bool, linked: Run | None) -> Literal["duplicate_id", "undecided"] | None:
    """Return the code with which to refuse the new run, or None to accept it.

    `linked` is the run that has an open link to this node. A link closes when its process exits, when gossip declares
    the node dead, or when its host is silent for some seconds."""
    if replied:
        return CLONE
    return UNDECIDED if linked == pinged else None


def conclusion(answers: Collection[str | None]) -> Literal["clone", "undecided", "unique", "unanswered"]:
    """Combine the verdicts that a starting node got from its peers. One refusal outweighs any acceptance."""
    if CLONE in answers:
        return "clone"
    if UNDECIDED in answers:
        return "undecided"
    return "unique" if answers else "unanswered"
