"""Apply the settings of single sign-on, sign-ins, and the removal and linking of people (decision 0060).

Invariants:

- An issuer and a subject belong to at most one name, in `people` or in `removed_people`.
- A new person's name ends in NAME_SUFFIX, and nothing in the state has that owner. Only LinkPerson gives another name.
- A person has at most TOKENS_PER_PERSON_MAX tokens from sign-ins.

A *person* is the record of an owner's name. For example, anna signs in for the first time. The identity provider (the
*issuer*) identifies her by an id (the *subject*). She gets the name anna@sso, a role and a token. An admin may then
*link* her to the existing owner anna, which renames her. A *key* is a token with the role `invoke`, for the gateway.
Her keys *lapse* unless she signs in again within `key_seconds`.
"""

import math
from collections.abc import Mapping, Sequence
from itertools import count

from msgspec.structs import replace

from gpulayer.core.cluster import commands as cmd
from gpulayer.core.cluster.access.person_access import end_suspension, has_room_for, with_holds
from gpulayer.core.cluster.access.secrets import set_secret
from gpulayer.core.cluster.applied import Accepted, Applied, Rejected, event_of, rejected
from gpulayer.core.cluster.scheduling.teams import without_member
from gpulayer.core.cluster.serving.model_access import is_removed
from gpulayer.model import history
from gpulayer.model.access.people import (
    CLIENT_SECRET_NAME,
    CLIENT_SECRET_OWNER,
    NAME_SUFFIX,
    PEOPLE_MAX,
    TOKENS_PER_PERSON_MAX,
    Person,
    PersonRole,
    includes,
)
from gpulayer.model.access.standing import extension_hint, record_of, signed_in_person, standing_of
from gpulayer.model.jobs.schedule import Schedule
from gpulayer.model.scheduling.guests import teams_of
from gpulayer.model.state.cluster import ClusterState, Token
from gpulayer.model.state.event import Event
from gpulayer.model.units import counted

_DAY_SECONDS = 86400.0
_LIST_HINT = "gpulayer cluster people shows the names"


def set_sign_in(state: ClusterState, command: cmd.SetSignIn) -> Applied:
    changed = replace(state, sign_in=command.settings)
    settings = command.settings
    if not command.keeps_secret:
        changed = replace(changed, secrets=_without(state.secrets, CLIENT_SECRET_OWNER))
    if command.client_secret is not None:
        secret = cmd.SetSecret(owner=CLIENT_SECRET_OWNER, name=CLIENT_SECRET_NAME, value=command.client_secret)
        stored = set_secret(changed, secret)
        if isinstance(stored.result, Rejected):
            return Applied(state=state, result=stored.result)
        changed = stored.state
    if settings is None:
        text = "single sign-on turned off"
    else:
        text = f"single sign-on set to {settings.provider.issuer}, with {counted(len(settings.rules), 'rule')}"
    return Applied(state=changed, result=Accepted(), events=(event_of(state, "sign_in.set", text),))


# --- signing in -----------------------------------------------------------------------------------------------------


def name_of(people: Mapping[str, Person], issuer: str, subject: str) -> str | None:
    return next((name for name, each in people.items() if each.subject == subject and each.issuer == issuer), None)


def obstacle_to_sign_in(state: ClusterState, issuer: str, subject: str) -> Rejected | None:
    if state.sign_in is None or state.sign_in.provider.issuer != issuer:
        return Rejected(code="refused", message="the settings of single sign-on have changed", hint="sign in again")
    if (name := name_of(state.removed_people, issuer, subject)) is not None:
        hint = f"an admin can undo that with gpulayer cluster restore-person {name}"
        return Rejected(code="permission_denied", message=f"{name} was removed from this cluster", hint=hint)
    if (name := name_of(state.people, issuer, subject)) is None:
        return _too_many() if _is_full(state) else None
    person = state.people[name]
    if person.is_barred and (refusal := standing_of(state, name).refusal(name, state.time_utc)) is not None:
        return Rejected(code=refusal.code, message=refusal.message, hint=refusal.hint)
    return None


def sign_in(state: ClusterState, command: cmd.SignIn) -> Applied:
    """Record the sign-in, and add its token. The result has the person's name."""
    if (obstacle := obstacle_to_sign_in(state, command.issuer, command.subject)) is not None:
        return Applied(state=state, result=obstacle)
    if command.token in state.tokens or command.token in state.join_tokens:
        return rejected(state, "refused", f"token id {command.token} is already in use", "sign in again")
    assert state.sign_in is not None
    name = name_of(state.people, command.issuer, command.subject) or _unused_name(state, command.stem)
    before = state.people.get(name)
    person = replace(
        before or Person(),
        issuer=command.issuer,
        subject=command.subject,
        email=command.email,
        role=command.role,
        signed_in_at_utc=state.time_utc,
        keys_lapse_at_utc=_lapse_time(state.time_utc, state.sign_in.key_seconds),
    )
    token = Token(
        id=command.token,
        role=command.role,
        digest=command.digest,
        label="sign-in",
        created_at_utc=state.time_utc,
        user=name,
        expires_at_utc=state.time_utc + state.sign_in.token_seconds,
        is_from_sign_in=True,
    )
    state = _with_token(_with_person(state, name, person), token)
    # An ordinary sign-in has no event, because a thousand of them each day would displace the others.
    events: tuple[Event, ...] = ()
    if before is None:
        events = (_event(state, "person.added", name, f"signed in for the first time, with the role {person.role}"),)
    elif before.role != person.role:
        events = (_event(state, "person.changed", name, f"now has the role {person.role}"),)
    return Applied(state=state, result=Accepted(name=name), events=events)


def withdraw_role(state: ClusterState, command: cmd.WithdrawRole) -> Applied:
    """Take the role from a person whose sign-in has matched no rule. Their keys lapse at once."""
    name = name_of(state.people, command.issuer, command.subject)
    if name is None or state.people[name].role is None:
        return Applied(state=state, result=Accepted())
    person = replace(state.people[name], role=None, keys_lapse_at_utc=state.time_utc)
    event = _event(state, "person.changed", name, "has no role any more, because no rule matched at their sign-in")
    return Applied(state=_with_person(state, name, person), result=Accepted(name=name), events=(event,))


def _lapse_time(now_utc: float, key_seconds: float) -> float:
    """Round up, because every gateway gets a new catalog when this time changes."""
    step = min(_DAY_SECONDS, key_seconds / 7)
    return math.ceil((now_utc + key_seconds) / step) * step


def _with_token(state: ClusterState, new: Token) -> ClusterState:
    """Add a sign-in's token. Remove the person's oldest ones beyond the limit, and everybody's expired ones."""
    from_sign_ins = [each for each in state.tokens.values() if each.is_from_sign_in]
    gone = {each.id for each in from_sign_ins if (each.expires_at_utc or math.inf) <= state.time_utc}
    own = [each for each in from_sign_ins if each.user == new.user and each.id not in gone]
    own.sort(key=lambda each: (each.created_at_utc, each.id), reverse=True)
    gone.update(each.id for each in own[TOKENS_PER_PERSON_MAX - 1 :])
    return replace(state, tokens={id: each for id, each in state.tokens.items() if id not in gone} | {new.id: new})


def _with_person(state: ClusterState, name: str, person: Person) -> ClusterState:
    """Store a person. If their role is lower than before, also end what only a higher role could have made."""
    before = state.people.get(name)
    state = replace(state, people={**state.people, name: person})
    if before is None or before.role is None or includes(person.role, before.role):
        return state
    tokens = {}
    for id, token in state.tokens.items():
        if token.holder != name:
            tokens[id] = token
        elif token.role == "invoke":
            tokens[id] = _lowered_key(token, before.role, person.role)
        elif includes(person.role, state.agents[id].role if token.role == "agent" else token.role):
            tokens[id] = token
    schedules = {
        key: replace(each, is_paused=True) if each.owner == name and not _may_run(person.role, each) else each
        for key, each in state.schedules.items()
    }
    return replace(state, tokens=tokens, schedules=schedules)


def _lowered_key(key: Token, before: PersonRole, role: PersonRole | None) -> Token:
    """Only an admin's keys open other owners' services, and only a role that runs jobs manages an engine."""
    assert key.rules is not None
    is_own_only = key.rules.is_own_only or before == "admin"
    manages = key.rules.manages and includes(role, "user")
    return replace(key, rules=replace(key.rules, is_own_only=is_own_only, manages=manages))


def _may_run(role: PersonRole | None, schedule: Schedule) -> bool:
    return includes(role, "submit" if schedule.spec.requirements.user is None else "user")


def _unused_name(state: ClusterState, stem: str) -> str:
    taken = _owners(state) | state.people.keys() | state.removed_people.keys()
    names = (f"{stem}{NAME_SUFFIX}" if number == 1 else f"{stem}-{number}{NAME_SUFFIX}" for number in count(1))
    return next(name for name in names if name not in taken)


def _owners(state: ClusterState) -> set[str]:
    """Return every name to which something belongs. Limits do not count: they may be set before a first sign-in."""
    return {
        *(job.owner for job in state.jobs.values()),
        *(each.holder for each in state.tokens.values()),
        *(each.owner for each in state.schedules.values()),
        *(each.owner for each in state.destinations.values()),
        *(binding.owner for route in state.routes.values() for binding in route.bindings),
        *(name.partition("/")[0] for name in state.sets),
        *(account[1] for period in state.token_ledger.periods for account in period.rows),
        *state.secrets,
        *state.past_use,
        *state.token_ledger.spent_by_owner,
    }


# --- an admin's changes ---------------------------------------------------------------------------------------------


def remove_person(state: ClusterState, command: cmd.RemovePerson) -> Applied:
    """End a name's tokens, keys and schedules. The name need not have signed in."""
    name = command.name
    tokens = {id: each for id, each in state.tokens.items() if each.holder != name}
    schedules = {key: each for key, each in state.schedules.items() if each.owner != name}
    ended_tokens = len(state.tokens) - len(tokens)
    ended_schedules = len(state.schedules) - len(schedules)
    person = state.people.get(name)
    closes_socket = command.is_complete and not record_of(state, name).removed_at_utc
    if closes_socket and not has_room_for(state, name):
        return Applied(state=state, result=_too_many())
    teams = teams_of(state, name)
    has_something_to_end = ended_tokens or ended_schedules or closes_socket or teams
    if person is None and not has_something_to_end:
        problem = "was already removed" if name in state.removed_people else "has no sign-in, token, key or schedule"
        return rejected(state, "not_found", f"{name} {problem}", _LIST_HINT)
    removed = dict(state.removed_people)
    if person is not None:
        removed[name] = replace(person, role=None, keys_lapse_at_utc=state.time_utc)
    elif not _is_full(state):
        removed.setdefault(name, Person())
    if command.is_complete:
        removed[name] = _completely_removed(removed[name], teams, state.time_utc)
    people = _without(state.people, name)
    changed = replace(state, tokens=tokens, schedules=schedules, people=people, removed_people=removed)
    changed = without_member(changed, name)
    if command.is_complete and history.holds_jobs_of_removed_people(state):
        changed = with_holds(changed, name)
    what = f"removed, with {ended_tokens} of their tokens and keys, and {counted(ended_schedules, 'schedule')}"
    return Applied(state=changed, result=Accepted(name=name), events=(_event(state, "person.removed", name, what),))


def _completely_removed(person: Person, teams: Sequence[str], now_utc: float) -> Person:
    """A person who is admitted again starts without restrictions. Their jobs are held until then."""
    unrestricted = replace(person, is_suspended=False, end_date_utc=None, has_ended=False)
    # A repeated removal finds no teams, and keeps those of the first.
    return replace(unrestricted, removed_at_utc=now_utc, former_teams=tuple(teams) or person.former_teams)


def refusal_for_removed(state: ClusterState, owner: str) -> Applied | None:
    """Refuse a key or a schedule for a removed name, unless an admin has given that name a token since.

    The leader may have accepted the person's own request just before the removal was applied.
    """
    if not is_removed(state, owner):
        return None
    return rejected(state, "refused", f"{owner} was removed", f"first run gpulayer cluster restore-person {owner}")


def restore_person(state: ClusterState, command: cmd.RestorePerson) -> Applied:
    name = command.name
    person = record_of(state, name)
    if person.is_suspended and not standing_of(state, name).is_removed:
        return end_suspension(state, name)
    if name not in state.removed_people:
        hint = f"their access has ended; {extension_hint(name)}" if person.has_ended else _LIST_HINT
        return rejected(state, "not_found", f"{name} is neither suspended nor removed", hint)
    person = replace(person, removed_at_utc=0.0, is_suspended=False)
    people = {**state.people, name: person} if person.signs_in or person.is_restricted else state.people
    changed = replace(state, people=people, removed_people=_without(state.removed_people, name))
    event = _event(state, "person.restored", name, "restored")
    return Applied(state=with_holds(changed, name), result=Accepted(name=name), events=(event,))


def link_person(state: ClusterState, command: cmd.LinkPerson) -> Applied:
    """Give a person an owner's name. Their keys move along, and their tokens end, because a token names its holder."""
    name = command.name
    owner = command.owner
    if (obstacle := _obstacle_to_link(state, name, owner)) is not None:
        return Applied(state=state, result=obstacle)
    tokens = {}
    for id, token in state.tokens.items():
        if token.rules is not None and token.rules.owner == name:
            tokens[id] = replace(token, rules=replace(token.rules, owner=owner))
        elif token.role == "agent" and token.user == name:
            continue
        elif not (token.is_from_sign_in and token.user in (name, owner)):
            tokens[id] = token
    # The old name stays taken. If a removed person had the new one, they get the old one, and so stay removed.
    # Tokens that an admin has made for the old name stay, so that name also keeps its restrictions.
    vacated = _with_restrictions_of(state.people[name], state.removed_people.get(owner, Person()))
    removed = {**_without(state.removed_people, owner), name: vacated}
    changed = replace(state, people=_without(state.people, name), removed_people=removed, tokens=tokens)
    changed = without_member(changed, name, successor=owner)
    person = _with_restrictions_of(record_of(state, owner), state.people[name])
    changed = with_holds(_with_person(changed, owner, person), owner)
    event = _event(state, "person.linked", name, f"is now {owner}")
    return Applied(state=changed, result=Accepted(name=owner), events=(event,))


def _with_restrictions_of(other: Person, person: Person) -> Person:
    """A link lifts neither name's suspension or end date."""
    end_dates = [each.end_date_utc for each in (person, other) if each.end_date_utc is not None]
    return replace(
        person,
        is_suspended=person.is_suspended or other.is_suspended,
        end_date_utc=min(end_dates, default=None),
        has_ended=person.has_ended or other.has_ended,
    )


def _obstacle_to_link(state: ClusterState, name: str, owner: str) -> Rejected | None:
    if signed_in_person(state, name) is None:
        return Rejected(code="not_found", message=f"nobody has signed in as {name}", hint=_LIST_HINT)
    # After a change of provider, a person takes over their name from the earlier one.
    if owner in state.people and state.people[owner].issuer == state.people[name].issuer:
        hint = f"choose another name, or first run gpulayer cluster remove-person {owner}"
        return Rejected(code="refused", message=f"a person already signs in as {owner}", hint=hint)
    has_jobs = any(job.owner == name for job in state.live_jobs())
    if has_jobs or any(each.owner == name for each in state.schedules.values()):
        message = f"{name} has live jobs or schedules, which they could no longer change as {owner}"
        return Rejected(code="refused", message=message, hint="cancel or remove them first")
    return _too_many() if _is_full(state) else None


# --- helpers --------------------------------------------------------------------------------------------------------


def _is_full(state: ClusterState) -> bool:
    return len(state.people) + len(state.removed_people) >= PEOPLE_MAX


def _too_many() -> Rejected:
    message = f"the cluster knows {PEOPLE_MAX} people, which is the limit"
    return Rejected(code="refused", message=message, hint="use a token from gpulayer token create")


def _without[T](mapping: Mapping[str, T], key: str) -> dict[str, T]:
    return {each: value for each, value in mapping.items() if each != key}


def _event(state: ClusterState, kind: str, name: str, what: str) -> Event:
    return event_of(state, kind, f"{name} {what}", data=(("person", name),))
