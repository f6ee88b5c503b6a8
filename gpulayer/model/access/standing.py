"""Whether a person may use the cluster at all, whichever credential they present.

    active ── suspend-person ──> suspended ── restore-person ──> active
    active ── the end date ────> ended ────── extend-person ───> active
    any ───── remove-person ───> removed ──── restore-person, or a new token ──> active

A name without a record is active. Each credential also has a role and an expiry of its own.
"""

from __future__ import annotations

from typing import Literal, TypeAlias

from msgspec import Struct

from gpulayer.model.access.people import Person
from gpulayer.model.errors import PermissionDenied
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.units import format_time

PersonState: TypeAlias = Literal["active", "suspended", "ended", "removed"]


class Standing(Struct, frozen=True, kw_only=True):
    """What a node must know of a person to admit their requests. The node applies the end date by its own clock."""

    is_removed: bool = False
    is_suspended: bool = False
    end_date_utc: float | None = None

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


def extension_hint(name: str) -> str:
    return f"an admin can extend it with gpulayer cluster extend-person {name} --for 90d"


def record_of(state: ClusterState, name: str) -> Person:
    return state.people.get(name) or state.removed_people.get(name, _NO_RECORD)


def signed_in_person(state: ClusterState, name: str) -> Person | None:
    """Return the record of a person who uses single sign-on. Only they have a role in it, and only their keys lapse."""
    person = state.people.get(name)
    return person if person is not None and person.signs_in else None


def standing_of(state: ClusterState, name: str) -> Standing:
    person = record_of(state, name)
    if not person.is_restricted:
        return UNRESTRICTED
    is_readmitted = bool(person.removed_at_utc) and any(token.user == name for token in state.tokens.values())
    return _standing(person, is_readmitted=is_readmitted)


def restricted_standings(state: ClusterState) -> dict[str, Standing]:
    """Return the standing of everybody who is removed or suspended, or has an end date."""
    with_token = {token.user for token in state.tokens.values()}
    return {
        name: _standing(person, is_readmitted=name in with_token)
        for name, person in (*state.removed_people.items(), *state.people.items())
        if person.is_restricted
    }


def _standing(person: Person, *, is_readmitted: bool) -> Standing:
    return Standing(
        is_removed=bool(person.removed_at_utc) and not is_readmitted,
        is_suspended=person.is_suspended,
        end_date_utc=person.end_date_utc,
    )
