"""The Unix accounts that nodes create for people who have none.

For example, alice's first job is placed on gpu1. The cluster allots her the uid 70001 (core/cluster/access/uids.py),
and the assignment carries that uid. gpu1 has no account `alice`, so it creates `gl-70001`
(runtime/process/new_accounts.py).
"""

from collections.abc import Mapping
from typing import Literal, TypeAlias

from msgspec import Struct

UidRange: TypeAlias = tuple[int, int]
"""The first and the last uid."""

# Above the ids of useradd and systemd, and below those of rootless containers (100000) and of SSSD (200000).
DEFAULT_UIDS: UidRange = (70000, 99999)
# Lower uids belong to local accounts, to systemd's dynamic users and to nobody.
UID_MIN = 65536
# Some programs take a uid for a signed number.
UID_MAX = 2**31 - 1
CREATE_HINT = "gpulayer policy set --create-accounts"


class Uids(Struct, frozen=True, kw_only=True):
    """The cluster's setting, and every uid that it has allotted. None is ever forgotten, so none is reused."""

    is_on: bool = False
    range: UidRange = DEFAULT_UIDS
    by_user: Mapping[str, int] = {}
    retired: tuple[int, ...] = ()
    """Uids that were taken back, because a node already used them for something else."""
    changes: int = 0

    @property
    def version(self) -> int:
        """It changes with the setting, and is 0 while the setting is off."""
        return self.changes if self.is_on else 0


class AccountOffer(Struct, frozen=True, kw_only=True):
    """The account that a node may create for an instance whose user has none there."""

    uid: int
    """0 if the range is used up."""
    rank: Literal["first", "after_own", "after_fallback"] = "after_own"
    """Which accounts come before it. A job that is older than the setting keeps `fallback_account`, and a job whose
    directory already belongs to the created account keeps that one."""
    version: int = 0
    """That of the setting at the time of the placement. A node's refusal lasts only until the setting changes."""


def account_name(uid: int) -> str:
    """A person's own name could shadow an account that a directory server adds later."""
    return f"gl-{uid}"


def range_problem(uids: UidRange) -> str:
    """Return why accounts cannot have these uids, or ""."""
    first, last = uids
    if UID_MIN <= first <= last <= UID_MAX:
        return ""
    return f"{first}-{last} is not a range of uids between {UID_MIN} and {UID_MAX}"
