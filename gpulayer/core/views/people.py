"""List everybody who can use the cluster or owns something in it, with their ways in and their belongings. Pure."""

import math
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.core.cluster.gateway.token_counts import last_use_of_key
from gpulayer.model.access.logins import coming_ends, expiry_of, logins_by_name
from gpulayer.model.access.owners import USER_PATTERN
from gpulayer.model.access.people import PERSON_ROLES, Person, PersonRole
from gpulayer.model.access.standing import UNRESTRICTED, Standing, record_of, restricted_standings
from gpulayer.model.scheduling.quota import owners_with_limits
from gpulayer.model.state.cluster import ClusterState, Job, Token

type WayIn = Literal["sign-in", "token", "account", "key"]
type ListedState = Literal["active", "suspended", "ended", "removed", "expired"]
"""`expired` is an active person whose logins have expired, and who has no other way in."""


class LocalAccounts(Struct, frozen=True, kw_only=True):
    """The Unix accounts that need no token on one node."""

    admin: str
    """The daemon's own."""
    members: tuple[str, ...] = ()
    """Those in `user_group`."""


@dataclass(slots=True)
class PersonView:
    record: Person = field(default_factory=Person)
    standing: Standing = UNRESTRICTED
    was_removed: bool = False
    logins: list[Token] = field(default_factory=list)
    keys: list[Token] = field(default_factory=list)
    jobs: list[Job] = field(default_factory=list)
    is_in_user_group: bool = False
    runs_daemons: list[str] = field(default_factory=list)
    """The nodes whose daemons run under their account. There they cannot be locked out."""
    last_active_at_utc: float = 0.0

    def ways_in(self, now_utc: float) -> list[WayIn]:
        """Return the kinds of credentials that work for as long as the person is active."""
        has: dict[WayIn, bool] = {
            "sign-in": self.record.role is not None,
            "token": any(expiry_of(each) > now_utc for each in self.logins),
            "account": self._has_account(now_utc),
            "key": any(expiry_of(each) > now_utc and not each.suspended_by for each in self.keys),
        }
        return [way for way, is_open in has.items() if is_open]

    def _has_account(self, now_utc: float) -> bool:
        return bool(self.runs_daemons) or (
            self.is_in_user_group and not self.standing.without_token(now_utc).is_removed
        )

    def role(self, now_utc: float) -> PersonRole | None:
        """Return the highest role that one of their credentials gives."""
        roles = {self.record.role, *(each.role for each in self.logins if expiry_of(each) > now_utc)}
        if self._has_account(now_utc):
            roles.add("admin" if self.runs_daemons else "user")
        return next((role for role in PERSON_ROLES if role in roles), None)

    def state(self, now_utc: float) -> ListedState:
        state = self.standing.state_at(now_utc)
        if state != "active" or self.ways_in(now_utc):
            return state
        if self.logins:
            return "expired"
        return "removed" if self.was_removed else "active"

    def ends_at_utc(self, now_utc: float) -> float | None:
        """Return the end that is near, or else the time from which the person cannot use the API."""
        if coming := coming_ends(self.record, self.logins, now_utc):
            return coming[0]
        ends_utc = self.record.end_date_utc or math.inf
        needs_login = self.record.role is None and not self._has_account(now_utc)
        if self.logins and needs_login:
            ends_utc = min(ends_utc, expiry_of(self.logins[-1]))
        return ends_utc if ends_utc < math.inf else None


def people_of(state: ClusterState, accounts: Mapping[str, LocalAccounts]) -> dict[str, PersonView]:
    """Return everybody by name, in order. `accounts` is by the name of the node."""
    names = (*state.people, *state.removed_people, *state.token_ledger.spent_by_owner, *owners_with_limits(state))
    # A token without a user is its own owner, but not a person.
    owners = (*state.secrets, *state.last_changes, *(each.owner for each in state.schedules.values()))
    views = defaultdict(PersonView, {name: PersonView() for name in (*names, *filter(USER_PATTERN.fullmatch, owners))})
    for name, logins in logins_by_name(state).items():
        views[name].logins = logins
    for token in state.tokens.values():
        if token.rules is not None:
            views[token.holder].keys.append(token)
    for job in state.jobs.values():
        if job.is_live or job.owner in views or USER_PATTERN.fullmatch(job.owner):
            views[job.owner].jobs.append(job)
    for node, local in sorted(accounts.items()):
        views[local.admin].runs_daemons.append(node)
        for name in local.members:
            views[name].is_in_user_group = True

    standings = restricted_standings(state)
    for name, view in views.items():
        view.record = record_of(state, name)
        view.standing = standings.get(name, UNRESTRICTED)
        view.was_removed = name in state.removed_people
        view.last_active_at_utc = _last_activity(state, name, view)
    return {name: views[name] for name in sorted(views) if name}


def person_of(state: ClusterState, name: str) -> PersonView | None:
    """Return one entry of `people_of`, without sorting the logins of everybody else."""
    own = {id: token for id, token in state.tokens.items() if token.user == name or token.rules is not None}
    return people_of(replace(state, tokens=own), {}).get(name)


def _last_activity(state: ClusterState, name: str, view: PersonView) -> float:
    # An old state has no record of changes, except in the jobs themselves.
    last_change = state.last_changes.get(name) or max((job.submitted_at_utc for job in view.jobs), default=0.0)
    key_uses = (last_use_of_key(state, key.id) or 0.0 for key in view.keys)
    return max(last_change, view.record.signed_in_at_utc, *key_uses)
