"""Whether a person may use the cluster at all, whichever credential they present.

    active ── suspend-person ──> suspended ── restore-person ──> active
    active ── the end date ────> ended ────── extend-person ───> active
    any ───── remove-person ───> removed ──── restore-person, or a new token ──> active

A name without a record is active. Each credential also has a role and an expiry of its own.
"""

import math
from collections import defaultdict
from collections.abc import Mapping
from typing import Literal
from zlib import crc32

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.model.access.logins import expiry_of
from gpulayer.model.access.people import ROLES_WITH_JOBS, Person
from gpulayer.model.errors import PermissionDenied
from gpulayer.model.state.cluster import ClusterState, Token
from gpulayer.model.units import format_time

type PersonState = Literal["active", "suspended", "ended", "removed"]


class Standing(Struct, frozen=True, kw_only=True):
    """What a node must know of a person to admit their requests. The node applies the end date by its own clock."""

    is_removed: bool = False
    is_suspended: bool = False
    end_date_utc: float | None = None
    account_ends_at_utc: float | None = None
    """After a removal, a new token admits their Unix account and their jobs only while it may run jobs itself."""

    def without_token(self, now_utc: float) -> Standing:
        """Return the standing that applies to the person's Unix account and to their jobs."""
        has_ended = self.account_ends_at_utc is not None and self.account_ends_at_utc <= now_utc
        return replace(self, is_removed=True) if has_ended else self

    def state_at(self, now_utc: float) -> PersonState:
        if self.is_removed:
            return "removed"
        if self.is_suspended:
            return "suspended"
        if self.end_date_utc is not None and self.end_date_utc <= now_utc:
            return "ended"
        return "active"

    def refusal(self, name: str, now_utc: float) -> PermissionDenied | None:
        restore = f"an admin can undo that with gpulayer cluster restore-person {name}"
        match self.state_at(now_utc):
            case "active":
                return None
            case "removed":
                return PermissionDenied(f"{name} was removed from this cluster", hint=restore)
            case "suspended":
                return PermissionDenied(f"the access of {name} is suspended", hint=restore)
            case "ended":
                when = format_time(self.end_date_utc or 0.0, seen_from_utc=now_utc)
                return PermissionDenied(f"the access of {name} ended at {when}", hint=extension_hint(name))


UNRESTRICTED = Standing()
_NO_RECORD = Person()
# They take 5 kB, which a frame has to spare beside the largest catalog.
LOCKED_OUT_MAX = 1000


def extension_hint(name: str) -> str:
    return f"an admin can extend it with gpulayer cluster extend-person {name} --for 90d"


def record_of(state: ClusterState, name: str) -> Person:
    return state.people.get(name) or state.removed_people.get(name, _NO_RECORD)


def signed_in_person(state: ClusterState, name: str) -> Person | None:
    """Return the record of a person who uses single sign-on. Only they have a role in it, and only their keys lapse."""
    person = state.people.get(name)
    return person if person is not None and person.signs_in else None


def readmits(token: Token, name: str) -> bool:
    """Return whether a token lets a removed person in. One that they have made for an agent is no admin's decision."""
    return token.user == name and token.role != "agent"


def standing_of(state: ClusterState, name: str) -> Standing:
    person = record_of(state, name)
    if not person.is_restricted:
        return UNRESTRICTED
    tokens = [each for each in state.tokens.values() if readmits(each, name)] if person.removed_at_utc else []
    return _standing(person, tokens)


def restricted_standings(state: ClusterState) -> dict[str, Standing]:
    """Return the standing of everybody who is removed or suspended, or has an end date."""
    tokens = defaultdict[str, list[Token]](list)
    for token in state.tokens.values():
        if readmits(token, token.user):
            tokens[token.user].append(token)
    return {
        name: _standing(person, tokens.get(name, []))
        for name, person in (*state.removed_people.items(), *state.people.items())
        if person.is_restricted
    }


def locked_out(state: ClusterState, standings: Mapping[str, Standing]) -> tuple[int, ...]:
    """Return `Catalog.locked_out`. If there are too many, those who were removed first are left out."""
    names = [name for name, each in standings.items() if each.is_removed or record_of(state, name).is_barred]
    names.sort(key=lambda name: record_of(state, name).removed_at_utc or math.inf)
    return tuple(map(checksum_of, names[-LOCKED_OUT_MAX:]))


def checksum_of(name: str) -> int:
    return crc32(name.encode())


def _standing(person: Person, tokens: list[Token]) -> Standing:
    standing = Standing(is_suspended=person.is_suspended, end_date_utc=person.end_date_utc)
    if not person.removed_at_utc:
        return standing
    until_utc = max((expiry_of(each) for each in tokens if each.role in ROLES_WITH_JOBS), default=0.0)
    return replace(standing, is_removed=not tokens, account_ends_at_utc=until_utc if until_utc < math.inf else None)


def may_be_admin(state: ClusterState, owner: str) -> bool:
    """The state has the roles only of the people who sign in."""
    person = signed_in_person(state, owner)
    return person is None or person.role == "admin"
