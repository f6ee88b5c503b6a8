"""gpulayer cluster people, and the commands that change a person's access.

A *person* is a name that owns tokens or jobs, or that has used single sign-on. A *login* is one of their API tokens,
and a *key* only calls services through the gateway. Their *end date* suspends all their credentials, whatever the
expiry of each. api/access/person_access.py makes the changes.

A *class* is several names in one argument, as in alice,bob or @FILE. `_change` applies a command to each of them.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Annotated, TypeAlias

from cyclopts import Parameter

from gpulayer.cli.access.classes import change_people
from gpulayer.cli.access.people_report import (
    belonging_lines,
    local_time,
    note_all,
    note_coming_departure,
    note_extension,
    note_removal,
    note_removed_class,
    print_people,
    print_person,
)
from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.options import Json
from gpulayer.cli.render import note, print_json
from gpulayer.client.internal import request_json
from gpulayer.client.sync import Client
from gpulayer.files.people_list import is_class
from gpulayer.model.errors import GpulayerError, InvalidRequest, NotFound
from gpulayer.model.units import parse_duration
lazy from gpulayer.wire.api.responses.people import PersonStatusJson, RemovedPersonJson

_Name: TypeAlias = Annotated[str, Parameter(help="The person's name, as gpulayer cluster people shows it.")]
_Names: TypeAlias = Annotated[
    str, Parameter(help="A name from gpulayer cluster people, or several as alice,bob, team:NAME or @FILE.")
]


@Help(
    examples={"List everyone.": "gpulayer cluster people", "Show one person.": "gpulayer cluster people alice"},
    arguments="[NAME]",
)
def cluster_people(
    name: str | None = None,
    /,
    *,
    everyone: Annotated[bool, Parameter(name="--all", negative=())] = False,
    json: Json = False,
    connection: Connection = LOCAL,
) -> None:
    """List everyone who has access or jobs, with their state and their last activity.

    Parameters
    ----------
    name
        Show this person, with their logins, jobs, shared models, files and secrets.
    everyone
        With --json: list everyone, as the table does. Default: only the records of single sign-on.
    """
    client = connection.client()
    if name is not None:
        with _suggesting_names(client, name):
            person = client.person(name)
        print_json(person) if json else print_person(person)
    elif json and not everyone:
        # Released scripts take every element for somebody who signs in, and may remove those who have not lately.
        print_json(client.people())
        note("note: this lists the people who sign in; --all lists everyone")
    elif json:
        print_json(client.everyone())
    else:
        print_people(request_json(client, "GET", "/v1/people"))


@Help(
    examples={
        "Give a colleague 90 days from now.": "gpulayer cluster extend-person alice --for 90d",
        "Give her until a date.": "gpulayer cluster extend-person alice --until 2027-12-31",
        "Extend an admin's token.": "gpulayer cluster extend-person bob --until 2027-12-31 --login t-4c1d2e3f",
    }
)
def cluster_extend_person(
    name: _Names,
    /,
    *,
    lasts: Annotated[str | None, Parameter(name="--for", metavar="DURATION")] = None,
    until: Annotated[str | None, Parameter(metavar="DATE")] = None,
    login: Annotated[tuple[str, ...], Parameter(metavar="ID")] = (),
    json: Json = False,
    connection: Connection = LOCAL,
) -> None:
    """Extend a person's login, the keys that expire with it, and their end date if they have one.

    The token and the keys stay the same, so their tools need no change. It also works after they have expired.

    Parameters
    ----------
    lasts
        How long the access lasts from now, such as 90d.
    until
        Its last day, such as 2027-06-30.
    login
        The id of a token to extend. Repeatable. Default: their last one with the role user or consumer.
    """
    if (lasts is None) == (until is None):
        raise InvalidRequest("give either --for or --until", hint="for example, --for 90d")
    if lasts is not None:
        parse_duration(lasts, "--for")
    if login and is_class([name]):
        raise InvalidRequest("--login names the token of one person", hint="name one person, or remove --login")
    client = connection.client()
    end = f"+{lasts}" if until is None else until
    _change(client, name, lambda each: client.extend_person(each, end, logins=login or None), note_extension, json=json)


@Help(
    examples={
        "End a visitor's access after their last day.": "gpulayer cluster end-date alice 2027-06-30",
        "Remove the end date.": "gpulayer cluster end-date alice none",
    }
)
def cluster_end_date(name: _Names, date: str, /, *, json: Json = False, connection: Connection = LOCAL) -> None:
    """Set the day on which a person's access ends. From then on they are treated as suspended.

    If their notebook has GPUs then, it is parked and keeps its files. The command extends no token and no key;
    extend-person does that.

    Parameters
    ----------
    date
        Their last day, such as 2027-06-30, a time such as 2027-06-30T18:00 or +90d, or none.
    """
    client = connection.client()
    end = None if date == "none" else date
    _change(client, name, lambda each: client.set_end_date(each, end), _note_end_date, json=json, locks_out=bool(end))


def _note_end_date(person: PersonStatusJson) -> None:
    name = person["name"]
    end_utc = person["end_date_utc"]
    note(f"{name} has no end date" if end_utc is None else f"the access of {name} ends at {local_time(end_utc)}")
    if end_utc is not None:
        note_coming_departure(person["departure"])
    note_all(person["notes"])


@Help(examples={"Lock a person out.": "gpulayer cluster suspend-person alice"})
def cluster_suspend_person(name: _Names, /, *, json: Json = False, connection: Connection = LOCAL) -> None:
    """Refuse a person's tokens, keys, sign-ins and Unix account, and hold their queued jobs and schedules.

    Their running jobs go on, and their shared models keep answering. Nothing is deleted.
    """
    client = connection.client()
    _change(client, name, client.suspend_person, _note_suspension, json=json, locks_out=True)


def _note_suspension(person: PersonStatusJson) -> None:
    name = person["name"]
    note(f"suspended {name}; undo that with: gpulayer cluster restore-person {name}")
    for line in belonging_lines(name, person["belongings"], is_removed=False):
        note(line)
    note_all(person["notes"])


@Help(examples={"Remove a person who has left.": "gpulayer cluster remove-person alice"})
def cluster_remove_person(
    name: _Names,
    /,
    *,
    cancel_jobs: Annotated[bool, Parameter(negative=())] = False,
    json: Json = False,
    connection: Connection = LOCAL,
) -> None:
    """End a person's tokens, keys and schedules permanently, and refuse their sign-ins and their Unix account.

    Their jobs, shared models, files and secrets stay, and are listed. A notebook with GPUs is parked.

    Parameters
    ----------
    cancel_jobs
        Also cancel their jobs, except shared and public services. It works after the removal too.
    """
    client = connection.client()
    removed: list[RemovedPersonJson] = []
    # A removal erases the end date, so the states are read first.
    states = {each["name"]: each["state"] for each in client.everyone()} if is_class([name]) and not json else {}

    def remove(each: str) -> RemovedPersonJson:
        removed.append(client.remove_person(each, cancel_jobs=cancel_jobs))
        return removed[-1]

    try:
        _change(client, name, remove, note_removal, json=json, locks_out=True)
    finally:  # one person's refusal does not undo the other removals
        if len(removed) > 1 and not json:
            note_removed_class(removed, states)


@Help(examples={"Admit that person again.": "gpulayer cluster restore-person alice"})
def cluster_restore_person(name: _Names, /, *, connection: Connection = LOCAL) -> None:
    """Let a suspended or removed person in again, and release their jobs.

    After a suspension, everything works as before. After a removal, their tokens, keys and schedules do not return.
    """
    client = connection.client()

    def restore(each: str) -> str:
        client.restore_person(each)
        return each

    def show(each: str) -> None:
        note(f"restored {each}")
        with suppress(GpulayerError):  # the name may have nothing left
            note_all(client.person(each)["notes"])

    _change(client, name, restore, show, json=False)


@Help(
    examples={
        "Give the person alice-2 the jobs and the account of alice.": "gpulayer cluster link-person alice-2 alice"
    }
)
def cluster_link_person(name: _Name, owner: str, /, *, json: Json = False, connection: Connection = LOCAL) -> None:
    """Give a person the name of an existing owner or Unix account.

    They get that owner's jobs, secrets, keys and limits, and their jobs run under that account. They keep their keys.

    Parameters
    ----------
    owner
        The person's new name, such as alice.
    """
    with _suggesting_names(client := connection.client(), name):
        person = client.link_person(name, owner)
    print_json(person) if json else note(f"{name} is now {owner}, and must sign in again")


def _change[Result](
    client: Client,
    names: str,
    change: Callable[[str], Result],
    show: Callable[[Result], None],
    *,
    json: bool,
    locks_out: bool = False,
) -> None:
    with _suggesting_names(client, names):
        change_people(client, [names], change, show, json=json, locks_out=locks_out)


@contextmanager
def _suggesting_names(client: Client, given: str) -> Iterator[None]:
    """If no person has the given name, name those who have it as their email address. There may be several."""
    try:
        yield
    except NotFound as error:
        with suppress(GpulayerError):
            if names := [each["name"] for each in client.people() if (each["email"] or "").lower() == given.lower()]:
                error.hint = f"use the name of the person with that email address: {' or '.join(names):.400}"
        raise
