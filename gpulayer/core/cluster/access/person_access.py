"""Apply suspensions, end dates and extensions. model/access/standing.py has the states of a person.

Nodes refuse a person's requests by the record alone. The queue has no clock, so the leader commits the passing of an
end date (core/leader/access_ends.py), and the person's jobs are held from that entry on.

A *login* is a person's API token that is neither a gateway key, an agent's token nor from single sign-on. A key
*follows* a login if it expires only because that login does, so extending the login also extends the key. For example,
an admin suspends bob. His running replicas continue, and his queued batch job is *held*: it stays out of the queue
until he is restored.
"""

import math
from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from gpulayer.core.cluster import commands as cmd
from gpulayer.core.cluster.applied import Accepted, Applied, Rejected, event_of, rejected
from gpulayer.model import history
from gpulayer.model.access.logins import deserves_notice, expiry_of, follows, logins_by_name
from gpulayer.model.access.people import PEOPLE_MAX, Person
from gpulayer.model.access.standing import extension_hint, record_of, standing_of
from gpulayer.model.ids import TokenId
from gpulayer.model.serving.notebooks import notebook_to_park, parking_hint
from gpulayer.model.shared_map import shared
from gpulayer.model.state.cluster import ClusterState, Job, Token
from gpulayer.model.units import counted, format_time

ACTIVITY_STEP_SECONDS = 60.0


def suspend_person(state: ClusterState, command: cmd.SuspendPerson) -> Applied:
    person = replace(record_of(state, command.name), is_suspended=True)
    return _changed(state, command.name, person, "person.suspended", "is suspended")


def end_suspension(state: ClusterState, name: str) -> Applied:
    person = replace(record_of(state, name), is_suspended=False)
    return _changed(state, name, person, "person.restored", "is no longer suspended")


def set_end_date(state: ClusterState, command: cmd.SetEndDate) -> Applied:
    end_utc = command.end_date_utc
    person = _with_end_date(record_of(state, command.name), end_utc, state.time_utc)
    what = "has no end date" if end_utc is None else f"ends at {_shown(end_utc)}"
    return _changed(state, command.name, person, "person.end_date_set", what)


def extend_person(state: ClusterState, command: cmd.ExtendPerson) -> Applied:
    """Move the end date, the given logins and their keys to a later time. Nothing ever gets an earlier end."""
    name = command.name
    logins = logins_by_name(state).get(name, [])
    if unknown := set(command.logins) - {each.id for each in logins}:
        return rejected(
            state, "not_found", f"{name} has no login {min(unknown)}", f"see gpulayer cluster people {name}"
        )
    person = record_of(state, name)
    if person.end_date_utc is not None and person.end_date_utc < command.until_utc:
        person = _with_end_date(person, command.until_utc, state.time_utc)
    tokens = _extended_tokens(state, logins, command)
    keys = sum(each.role == "invoke" for each in tokens.values())
    what = f"is extended to {_shown(command.until_utc)}"
    what += f", with {counted(len(tokens) - keys, 'login')} and {counted(keys, 'key')}"
    applied = _changed(state, name, person, "person.extended", what)
    if isinstance(applied.result, Rejected):
        return applied
    return replace(applied, state=replace(applied.state, tokens={**state.tokens, **tokens}))


def _extended_tokens(state: ClusterState, logins: Sequence[Token], command: cmd.ExtendPerson) -> dict[TokenId, Token]:
    later: dict[TokenId, Token] = {}
    for login in (each for each in logins if each.id in command.logins):
        until_utc = max(command.until_utc, login.expires_at_utc or 0.0)
        # A key's expiry identifies its login, so no two logins may get the same one.
        taken = {each.expires_at_utc for each in (*state.tokens.values(), *later.values()) if each.holder == login.user}
        while until_utc in taken and until_utc != login.expires_at_utc:
            until_utc += 0.001
        replaced = [each for each in logins if _has_replaced(login, each, state.time_utc)]
        keys = [key for key in state.tokens.values() if any(follows(key, each) for each in (login, *replaced))]
        for token in (login, *keys):
            expires_at_utc = min(until_utc, token.asked_until_utc or math.inf)
            if expires_at_utc > expiry_of(token):
                later[token.id] = replace(token, expires_at_utc=expires_at_utc)
    return later


def _has_replaced(login: Token, old: Token, now_utc: float) -> bool:
    """An admin may have answered an expiry with a new login, while the old one's keys are still in use."""
    is_successor = login.role == old.role and login.created_at_utc > old.created_at_utc
    return is_successor and deserves_notice(old) and expiry_of(old) <= now_utc


def _with_end_date(person: Person, end_utc: float | None, now_utc: float) -> Person:
    if end_utc == person.end_date_utc:
        return person
    has_ended = end_utc is not None and end_utc <= now_utc
    return replace(person, end_date_utc=end_utc, has_ended=has_ended, announced_end_utc=0.0)


def note_end_date(state: ClusterState, command: cmd.NoteEndDate) -> Applied:
    person = record_of(state, command.name)
    if person.end_date_utc != command.end_date_utc or person.has_ended == command.has_passed:
        return rejected(state, "refused", f"the end date of {command.name} has changed")
    person = replace(person, has_ended=command.has_passed)
    if command.has_passed:
        return _changed(state, command.name, person, "person.ended", "has ended")
    return _changed(state, command.name, person, "person.restored", "has not ended yet, by the corrected clock")


def announce_end(state: ClusterState, command: cmd.AnnounceEnd) -> Applied:
    """Emit the event that warns admins of a coming end date or login expiry, once for each such time."""
    name = command.name
    end_utc = command.ends_at_utc
    person = record_of(state, name)
    login = next((each for each in logins_by_name(state).get(name, []) if each.expires_at_utc == end_utc), None)
    is_still_planned = login is not None or person.end_date_utc == end_utc
    if not is_still_planned or end_utc <= person.announced_end_utc:
        return rejected(state, "refused", f"that end of the access of {name} was announced or has changed")
    what = f"ends at {_shown(end_utc)}; {extension_hint(name)}"
    if login is not None:
        what = f"through a token with the role {login.role} {what} --login {login.id}"
    notebook = notebook_to_park(state, name)
    if notebook is not None and person.end_date_utc == end_utc:
        what += f"; otherwise {notebook.name} is parked then, and keeps its files"
    elif notebook is not None:
        what += f"; an expiry does not stop {notebook.name}; {parking_hint(notebook)}"
    return _changed(state, name, replace(person, announced_end_utc=end_utc), "person.ending", what)


def suspend_key(state: ClusterState, command: cmd.SuspendKey) -> Applied:
    key = state.tokens.get(command.token)
    if key is None or key.role != "invoke":
        return rejected(state, "not_found", f"there is no key {command.token}", "see gpulayer token list")
    if key.suspended_by == "admin" and command.by != "admin":
        if command.is_suspended:
            return Applied(state=state, result=Accepted())
        return rejected(
            state, "permission_denied", f"an admin has suspended key {key.id}", "ask an admin to restore it"
        )
    key = replace(key, suspended_by=command.by if command.is_suspended else None)
    verb = "suspended" if command.is_suspended else "restored"
    event = event_of(state, f"token.{verb}", f"key {key.id} {verb}")
    return Applied(state=replace(state, tokens={**state.tokens, key.id: key}), result=Accepted(), events=(event,))


def has_room_for(state: ClusterState, name: str) -> bool:
    """Return whether the name has a record, or could get one within PEOPLE_MAX."""
    has_record = name in state.people or name in state.removed_people
    return has_record or len(state.people) + len(state.removed_people) < PEOPLE_MAX


def _changed(state: ClusterState, name: str, person: Person, kind: str, what: str) -> Applied:
    """Store a person's new record, hold or release their jobs, and add the event. `what` ends the event's text."""
    if standing_of(state, name).is_removed:
        return rejected(state, "refused", f"{name} was removed", f"first run gpulayer cluster restore-person {name}")
    if not has_room_for(state, name):
        message = f"the cluster knows {PEOPLE_MAX} people, which is the limit"
        return rejected(state, "refused", message, f"end their tokens with gpulayer token revoke --user {name}")
    if name in state.removed_people:  # a new token has readmitted the name
        changed = replace(state, removed_people={**state.removed_people, name: person})
    else:
        changed = replace(state, people={**state.people, name: person})
    event = event_of(state, kind, f"the access of {name} {what}", data=(("person", name),))
    return Applied(state=with_holds(changed, name), result=Accepted(name=name), events=(event,))


def _shown(at_utc: float) -> str:
    return format_time(at_utc, seen_from_utc=0)


# --- the person's jobs ------------------------------------------------------------------------------------------------


def with_holds(state: ClusterState, name: str) -> ClusterState:
    """Hold or release a person's queued work, as their record demands. Nothing that runs is stopped."""
    jobs = [job for job in state.live_jobs() if job.owner == name]
    if _is_kept_out(state, name):
        return _with_held(state, jobs)
    # The time on hold is no wait that would let a job go ahead of other owners.
    released = [
        replace(job, is_on_hold=False, is_held_for_owner=False, turn_at_utc=state.time_utc)
        for job in jobs
        if job.queueing.hold == "for_owner"
    ]
    return replace(state, jobs=state.job_table.with_jobs(released))


def _is_kept_out(state: ClusterState, name: str) -> bool:
    if record_of(state, name).is_barred:
        return True
    is_removed = standing_of(state, name).without_token(state.time_utc).is_removed
    return is_removed and history.holds_jobs_of_removed_people(state)


def _with_held(state: ClusterState, jobs: Iterable[Job]) -> ClusterState:
    held = [
        replace(job, is_on_hold=True, is_held_for_owner=True, claims=(), reservation=None)
        for job in jobs
        if waits_for_owner(job) and job.queueing.hold == "none"
    ]
    return replace(state, jobs=state.job_table.with_jobs(held))


def waits_for_owner(job: Job) -> bool:
    """A running batch job is included for its further tasks and retries. A service that has started is kept running."""
    if not job.is_live or job.stopping is not None:
        return False
    return job.spec.kind == "batch" or not (job.attempts or serves_others(job))


def serves_others(job: Job) -> bool:
    return job.spec.shared or job.spec.public or job.stands_in_for is not None


def after_request(state: ClusterState, entry: cmd.LogEntry, result: Accepted | Rejected) -> ClusterState:
    """Record a caller's activity, and hold a job that was submitted while its owner was being suspended."""
    if not entry.by or isinstance(result, Rejected) or not history.follows_callers(state):
        return state
    command = entry.command
    if isinstance(command, cmd.SubmitJob) and command.job in state.jobs and _is_kept_out(state, command.owner):
        state = _with_held(state, [state.jobs[command.job]])
    is_recorded = abs(state.time_utc - state.last_changes.get(entry.by, -math.inf)) < ACTIVITY_STEP_SECONDS
    has_room = entry.by in state.last_changes or len(state.last_changes) < PEOPLE_MAX
    if is_recorded or not has_room or entry.by.startswith("token:"):
        return state
    return replace(state, last_changes=shared(state.last_changes).changed({entry.by: state.time_utc}))
