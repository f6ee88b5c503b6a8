"""Run an admin's command for several people. Every name is checked before the first change."""

from collections.abc import Callable, Container, Sequence
from urllib.parse import urlencode

from gpulayer.cli.access.people_report import note_all
from gpulayer.cli.render import note, print_json
from gpulayer.client.internal import request_json
from gpulayer.client.sync import Client
from gpulayer.files.people_list import SAME, Listed, is_class, nothing_changed, people_in
from gpulayer.model.access.owners import USER_PATTERN
from gpulayer.model.access.team_names import Members, is_team, notes_on_teams, people_meant_by, some
from gpulayer.model.errors import GpulayerError, InvalidRequest, NotFound, Refused
lazy from gpulayer.wire.api.responses.people import PeopleJson

# So many of the longest names fit into the query.
_NAMES_PER_REQUEST = 30


def existing_people(client: Client, arguments: Sequence[str], *, locks_out: bool = False) -> list[str]:
    """Return the names, if the cluster knows them all. With `locks_out`, none may be the caller or a daemon's admin."""
    listed = _without_tokens(_with_members(client, people_in(arguments)))
    known = {each["name"]: each for each in client.everyone()}
    listed = _without_members(listed, lambda name: name not in known, "the cluster has not seen them yet")
    _require_known(listed, known)
    if locks_out:
        exempt = {client.whoami()["name"], *(name for name, each in known.items() if not each["can_be_locked_out"])}
        listed = _without_members(listed, lambda name: name in exempt, "that is you, or the admin of a daemon")
        problems = [e.problem(f"{e.name} is you, or the admin of a daemon") for e in listed if e.name in exempt]
        if problems:
            raise Refused(nothing_changed(problems), hint="take that name off the list")
    return [each.name for each in listed]


def existing_owners(client: Client, argument: str) -> list[str]:
    """Return the names for a change of limits. A team's members can have limits before they have signed in."""
    listed = _with_members(client, people_in([argument], takes_tokens=True))
    known = {each["name"] for each in client.everyone()}
    if any(each.name not in known for each in listed):
        known.update(*_members_by_team(client).values())
    _require_known(listed, known)
    return [each.name for each in listed]


def _require_known(listed: Sequence[Listed], known: Container[str]) -> None:
    if unknown := [each.problem(f"there is no person {each.name}") for each in listed if each.name not in known]:
        raise NotFound(nothing_changed(unknown), hint="gpulayer cluster people shows the names")


def _members_by_team(client: Client) -> Members:
    return {team["name"]: team["members"] for team in client.teams()["teams"]}


def _with_members(client: Client, listed: list[Listed], *, is_quiet: bool = False) -> list[Listed]:
    """Put its members in the place of each `team:NAME`. Every command that takes several people comes through here."""
    people = {each.name: each for each in listed if not is_team(each.name)}
    named_teams = [each for each in listed if is_team(each.name)]
    teams = _members_by_team(client) if named_teams else {}
    for team in named_teams:
        for name in people_meant_by(team.name, teams):
            people.setdefault(name, team._replace(name=name, is_from_team=True))
    if not is_quiet:
        note_all(notes_on_teams((each.name for each in named_teams), teams))
    return list(people.values())


def _without_members(listed: list[Listed], is_unfit: Callable[[str], bool], why: str) -> list[Listed]:
    """Skip the members for whom a command cannot work, since the admin cannot take them off `team:NAME`."""
    skipped = {each.name for each in listed if each.is_from_team and is_unfit(each.name)}
    if not skipped:
        return listed
    text = f"skipping {some(sorted(skipped))}: {why}"
    if len(skipped) == len(listed):
        raise Refused(nothing_changed([text]), hint="see gpulayer team list")
    note(f"note: {text}")
    return [each for each in listed if each.name not in skipped]


def _without_tokens(listed: list[Listed]) -> list[Listed]:
    return _without_members(listed, lambda name: not USER_PATTERN.fullmatch(name), "a token is not a person")


def new_people(client: Client, argument: str, same: Sequence[str]) -> list[str]:
    """Return the names, if each is new or is marked as the same person."""
    listed = _without_tokens(_with_members(client, people_in([argument])))
    same_people = _with_members(client, people_in(same), is_quiet=True) if same else []
    marked = {each.name for each in same_people if USER_PATTERN.fullmatch(each.name)}
    if strangers := sorted(marked - {each.name for each in listed}):
        raise InvalidRequest(f"--same-person: {strangers[0]} is not among the people of --user", hint="check the name")
    problems = []
    silent = set[str]()
    for start in range(0, len(listed), _NAMES_PER_REQUEST):
        part = listed[start : start + _NAMES_PER_REQUEST]
        query = urlencode({"check": ",".join(each.name for each in part)})
        checked: PeopleJson = request_json(client, "GET", f"/v1/people?{query}")
        problems += [each.problem(problem) for each in part if (problem := _obstacle(each, checked, marked))]
        silent.update(checked["silent_nodes"])
    if problems:
        hint = f"give a new person another name; for the same person, write `NAME {SAME}` or add --same-person NAME"
        if any(each.is_from_team for each in listed):
            hint += ", which also takes team:NAME"
        raise Refused(nothing_changed(problems), hint=hint)
    if silent:
        note(f"note: the names were not checked against the Unix accounts of {', '.join(sorted(silent)):.200}")
    return [each.name for each in listed]


def _obstacle(person: Listed, checked: PeopleJson, marked: set[str]) -> str:
    if problem := checked["unusable"].get(person.name):
        return problem
    inherits = checked["inherits"][person.name]
    if inherits and not (person.is_same or person.name in marked):
        return f"the name {person.name} already has {', '.join(inherits)}"
    return ""


def for_each[Result](
    names: Sequence[str], change: Callable[[str], Result], show: Callable[[Result], None], *, json: bool
) -> None:
    """Change each person. One person's refusal does not stop the others, but an unreachable cluster does."""
    results = []
    refused = []
    try:
        for name in names:
            try:
                results.append(change(name))
            except (Refused, NotFound) as error:
                note(f"{name} is unchanged: {error.message}; {error.hint}")
                refused.append(name)
                continue
            if not json:
                show(results[-1])
    except GpulayerError as error:
        error.message += f" (at {name}, after {len(results)} of {len(names)} people were changed)"
        raise
    finally:
        if json:  # also after an error, because a new token is shown only once
            print_json(results)
    if refused:
        message = f"{len(refused)} of {len(names)} people are unchanged: {', '.join(refused):.400}"
        raise Refused(message, hint="repeat the command for only those people")


def change_people[Result](
    client: Client,
    arguments: Sequence[str],
    change: Callable[[str], Result],
    show: Callable[[Result], None],
    *,
    json: bool,
    locks_out: bool = False,
) -> None:
    """Change one person or a class. The JSON of a class is an array."""
    if is_class(arguments):
        for_each(existing_people(client, arguments, locks_out=locks_out), change, show, json=json)
        return
    result = change(arguments[0])
    print_json(result) if json else show(result)
