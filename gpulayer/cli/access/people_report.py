"""Print people, their belongings, and the results of changes to their access."""

import time
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from gpulayer.cli.render import Row, ago, note, print_line, print_table
from gpulayer.model.units import counted, format_bytes
lazy from gpulayer.model.access.people import Departure
lazy from gpulayer.wire.api.responses.people import (
    BelongingsJson,
    ExtendedPersonJson,
    LeftNotebookJson,
    PeopleJson,
    PersonStatusJson,
    RemovedPersonJson,
)

_NAMES_SHOWN_MAX = 8
_HEADERS = ("NAME", "EMAIL", "ROLE", "STATE", "ENDS", "LAST ACTIVE", "JOBS", "KEYS", "KEYS LAPSE")
_NOTEBOOK_HEADERS = ("NOTEBOOK", "OWNER", "STATE", "NODE", "SIZE")


def print_people(found: PeopleJson) -> None:
    # Those who sign in are in both lists, with different keys.
    people: dict[str, dict[str, Any]] = {}
    for each in (*found["people"], *found["owners"]):
        people.setdefault(each["name"], {}).update(each)
    rows = [_row(people[name]) for name in sorted(people)]
    print_table(_HEADERS, rows, names=("NAME", "EMAIL"), is_whole_elsewhere=True)
    if left := [_notebook_row(name, people[name]["notebook"]) for name in sorted(people) if "notebook" in people[name]]:
        print_line("")
        print_table(_NOTEBOOK_HEADERS, left, names=("NOTEBOOK", "OWNER"), is_whole_elsewhere=True)
    if ending := [name for name, person in people.items() if person.get("ends_soon")]:
        note(f"note: access ends within a week: {_some(ending)}; see gpulayer cluster extend-person")
    for person in people.values():
        note_all(person.get("notes", ()))


def _row(person: Mapping[str, Any]) -> Row:
    active_utc = person.get("last_active_at_utc") or person.get("signed_in_at_utc")
    lapse_utc = person.get("keys_lapse_at_utc") if person["keys"] else None
    return Row(
        (
            person["name"],
            person["email"] or "-",
            person["role"] or "none",
            _access_of(person),
            _day(person.get("ends_at_utc")),
            f"{ago(active_utc)} ago" if active_utc else "-",
            str(person.get("live_jobs", "-")),
            str(person["keys"]),
            "lapsed" if lapse_utc and lapse_utc <= time.time() else _day(lapse_utc),
        )
    )


def _access_of(person: Mapping[str, Any]) -> str:
    """Return the state to print. The API's `active` only means that the person is not locked out."""
    state: str = person.get("state", "removed" if person["removed"] else "active")
    return "no login" if state == "active" and person.get("ways_in") == [] else state


def _notebook_row(owner: str, notebook: LeftNotebookJson) -> Row:
    return Row((notebook["name"], owner, _state_of(notebook), notebook["node"] or "-", _size_of(notebook)))


def _state_of(notebook: LeftNotebookJson) -> str:
    if notebook["is_parked"]:
        return "parked"
    return f"live with {notebook['gpus']:g} {'GPU' if notebook['gpus'] == 1 else 'GPUs'}"


def _size_of(notebook: LeftNotebookJson) -> str:
    return "unknown" if notebook["size_bytes"] is None else format_bytes(notebook["size_bytes"])


def notebook_lines(notebook: LeftNotebookJson | None) -> Iterator[str]:
    """Yield the state and the size of a departed person's notebook, if they have one."""
    if notebook is not None:
        node = notebook["node"]
        files = "it has no files" if node is None else f"its files are on {node} (size: {_size_of(notebook)})"
        yield f"notebook: {notebook['name']}, {_state_of(notebook)}; {files}"


def _day(at_utc: float | None) -> str:
    return "-" if at_utc is None else time.strftime("%Y-%m-%d", time.localtime(at_utc))


def local_time(at_utc: float) -> str:
    """Format a time in the zone in which the admin has typed it, so that the day is the same."""
    return time.strftime("%Y-%m-%d %H:%M %Z", time.localtime(at_utc))


def print_person(person: PersonStatusJson) -> None:
    print_line(f"{person['name']}: {_access_of(person)}, with the role {person['role'] or 'none'}")
    print_line(f"credentials: {', '.join(person['ways_in']) or 'none'}")
    if person["end_date_utc"] is not None:
        print_line(f"end date: {local_time(person['end_date_utc'])}")
    if person["last_active_at_utc"] is not None:
        print_line(f"last active: {ago(person['last_active_at_utc'])} ago")
    for login in person["logins"]:
        until = "it is revoked" if login["expires_at_utc"] is None else local_time(login["expires_at_utc"])
        print_line(f"login {login['id']}: role {login['role']}, until {until}")
    for line in belonging_lines(person["name"], person["belongings"], is_removed=person["removed"]):
        print_line(line)
    for line in notebook_lines(person.get("notebook")):
        print_line(line)
    note_all(person["notes"])


def belonging_lines(name: str, has: BelongingsJson, *, is_removed: bool) -> Iterator[str]:
    """Yield what a person still has. After a removal, each kind is followed by the command that deals with it."""
    jobs = _some(has["jobs"], has["job_count"])
    if has["held_jobs"]:
        jobs += " (what runs goes on, but no queued job, task or retry starts)"
    shared = has["shared_services"]
    give = f"hand a model over with: gpulayer job give {_only(shared)} OWNER (if it is no model, cancel it first)"
    kinds = (
        ("shared services", _some(shared), give),
        ("live jobs", jobs, f"cancel them with: gpulayer cluster remove-person {name} --cancel-jobs"),
        (
            "files of ended jobs",
            _some(has["ended_jobs"], has["ended_job_count"]),
            f"hand them over with job give, or delete them with: gpulayer job prune --free --owner {name}",
        ),
        (
            "secrets",
            _some(has["secrets"]),
            f"delete one with: gpulayer secret remove --owner {name} {_only(has['secrets'])}",
        ),
        ("schedules", _some(has["schedules"]), "see gpulayer schedule list"),
    )
    for label, names, remedy in kinds:
        if names:
            yield f"{label}: {names}"
            if is_removed:
                yield f"  {remedy}"


def note_extension(person: ExtendedPersonJson) -> None:
    for login in person["logins"]:
        if login["id"] in person["extended_logins"]:
            until = local_time(login["expires_at_utc"] or 0)
            note(f"extended login {login['id']}, with the role {login['role']}, to {until}")
    if person["extended_keys"]:
        note(f"extended {counted(len(person['extended_keys']), 'key')}")
    if person["is_end_date_moved"]:
        note(f"moved the end date to {local_time(person['end_date_utc'] or 0)}")
    if not (person["extended_logins"] or person["extended_keys"] or person["is_end_date_moved"]):
        note(f"nothing has changed: the login of {person['name']} already lasts that long")
    note_all(person["notes"])


def note_removal(removed: RemovedPersonJson) -> None:
    name = removed["name"]
    ended = removed["departure"]
    note(f"removed {name}, with {counted(len(ended['tokens']), 'token')} and {counted(len(ended['keys']), 'key')}")
    if ended["schedules"]:
        note(f"deleted schedules: {_some(ended['schedules'])}")
    if cancelled := removed.get("cancelled_jobs"):
        note(f"cancelled {counted(cancelled, 'job')}")
    for line in belonging_lines(name, removed["belongings"], is_removed=True):
        note(line)
    for line in notebook_lines(removed.get("notebook")):
        note(line)
    note_all(removed.get("notes", ()))


def note_removed_class(people: list[RemovedPersonJson], earlier_states: Mapping[str, str]) -> None:
    """Name the commands that clean up after them all. They spell out the names, because the people have left teams."""
    if spared := _outlasting([each["name"] for each in people], earlier_states):
        note(f"warning: {_some(spared)} still had access, unlike most of this list; the commands below leave them out")
        note("  if that removal was a mistake, do not prune their files, and run for each of them:")
        note(f"  gpulayer token create --role user --user {_only(spared)} --for 30d")
        people = [each for each in people if each["name"] not in spared]
    names = ",".join(each["name"] for each in people)
    belongings = [each["belongings"] for each in people]
    if any(each["job_count"] for each in belongings):
        note(f"to cancel the live jobs of them all: gpulayer cluster remove-person {names} --cancel-jobs")
    if any(each["ended_job_count"] for each in belongings):
        note(f"to delete the files of all their ended jobs: gpulayer job prune --free --owner {names}")


def _outlasting(names: list[str], states: Mapping[str, str]) -> list[str]:
    """Return the active people of a class whose term has ended, such as a student with an extension."""
    ended = [name for name in names if states.get(name) == "ended"]
    active = [name for name in names if states.get(name) == "active"]
    return active if len(ended) > len(active) else []


def note_coming_departure(things: Departure) -> None:
    effects = ("to be parked", "to be held", "to go on", "to skip their runs")
    lists = (things["parked"], things["held"], things["continuing"], things["schedules"])
    for effect, names in zip(effects, lists, strict=True):
        if names:
            note(f"  {effect} then: {_some(names)}")


def note_all(notes: Iterable[str]) -> None:
    for text in notes:
        note(f"note: {text}")


def _some(names: list[str], count: int = 0) -> str:
    more = (count or len(names)) - _NAMES_SHOWN_MAX
    return ", ".join(names[:_NAMES_SHOWN_MAX]) + (f" and {more} more" if more > 0 else "")


def _only(names: list[str]) -> str:
    return names[0] if len(names) == 1 else "NAME"
