"""The requests about single sign-on and people."""

from collections.abc import Iterable
lazy from datetime import datetime

from gpulayer.client.methods.calls import Call, array, document, get, post, segment
lazy from gpulayer.client.times import end_utc_of
lazy from gpulayer.wire.api.responses.access import ListedToken
lazy from gpulayer.wire.api.responses.people import (
    ExtendedPersonJson,
    ListedOwner,
    PersonJson,
    PersonStatusJson,
    RemovedPersonJson,
    SignedInJson,
    SignInOfferJson,
    SignInSettingsJson,
    SignInStartJson,
)
lazy from gpulayer.wire.api.responses.teams import TeamChangeJson, TeamsJson

_SETTINGS_PATH = "/v1/cluster/sign-in"


def sign_in_settings(self: object) -> Call[SignInSettingsJson | None]:
    """Return the settings of single sign-on, without the client secret, or None if it is off."""
    return Call(path=_SETTINGS_PATH, read=lambda response: response["settings"])


def set_sign_in(
    self: object,
    *,
    issuer: str | None = None,
    client_id: str | None = None,
    client_secret: str | None = None,
    allow: str | Iterable[str] | None = None,
    page_urls: str | Iterable[str] | None = None,
    groups_claim: str | None = None,
    scopes: str | Iterable[str] | None = None,
    ca_pem: str | None = None,
    token_seconds: float | None = None,
    key_seconds: float | None = None,
) -> Call[SignInSettingsJson]:
    """Turn single sign-on on, or change some of its settings. Register the result's `redirect_uris` at the provider.

    `allow` replaces all rules, such as "consumer=domain:example.com". An empty `client_secret` makes a public client.
    """
    body = {
        "issuer": issuer,
        "client_id": client_id,
        "client_secret": client_secret,
        "allow": _listed(allow),
        "page_urls": _listed(page_urls),
        "groups_claim": groups_claim,
        "scopes": _listed(scopes),
        "ca_pem": ca_pem,
        "token_seconds": token_seconds,
        "key_seconds": key_seconds,
    }
    return post(_SETTINGS_PATH, {key: value for key, value in body.items() if value is not None})


def remove_sign_in(self: object) -> Call[None]:
    """Turn single sign-on off. People's tokens and keys last until their usual end."""
    return Call(method="DELETE", path=_SETTINGS_PATH, read=lambda response: None)


def people(self: object) -> Call[list[PersonJson]]:
    """Return the people who have signed in: `name`, `email`, `role`, `removed`, `signed_in_at_utc` and more."""
    return Call(path="/v1/people", read=lambda response: array(response["people"]))


def everyone(self: object) -> Call[list[ListedOwner]]:
    """Return everybody who has access or owns something: `name`, `state`, `role`, `last_active_at_utc` and more."""
    return Call(path="/v1/people", read=lambda response: array(response.get("owners", [])))


def person(self: object, name: str) -> Call[PersonStatusJson]:
    """Return one person as `everyone()` does, with their `belongings`: jobs, shared models, files and secrets."""
    return get(_person_path(name))


def extend_person(
    self: object, name: str, until: datetime | str, *, logins: str | Iterable[str] | None = None
) -> Call[ExtendedPersonJson]:
    """Extend a person's end date, their login and its keys to a time such as "2027-06-30" or "+90d".

    `logins` are the ids of the tokens to extend. The default is their last one with the role user or consumer.
    """
    return post(f"{_person_path(name)}/extend", {"until_utc": end_utc_of(until, "until"), "logins": _listed(logins)})


def set_end_date(self: object, name: str, end: datetime | str | None) -> Call[PersonStatusJson]:
    """End all of a person's access at a time such as "2027-06-30". None removes the end date."""
    return post(f"{_person_path(name)}/end-date", {"end_date_utc": None if end is None else end_utc_of(end, "date")})


def suspend_person(self: object, name: str) -> Call[PersonStatusJson]:
    """Refuse all of a person's credentials, and hold their queued jobs and schedules, until `restore_person`."""
    return post(f"{_person_path(name)}/suspend")


def suspend_key(self: object, token_id: str) -> Call[ListedToken]:
    """Refuse a gateway key until `restore_key`."""
    return post(f"/v1/tokens/{segment(token_id, 'token')}/suspend")


def restore_key(self: object, token_id: str) -> Call[ListedToken]:
    """Accept a suspended gateway key again."""
    return post(f"/v1/tokens/{segment(token_id, 'token')}/restore")


def remove_person(self: object, name: str, *, cancel_jobs: bool = False) -> Call[RemovedPersonJson]:
    """End a person's tokens, keys and schedules, and close every other way in.

    `cancel_jobs` also cancels their jobs, except shared and public services.
    """
    return Call(method="DELETE", path=_person_path(name) + ("?cancel_jobs=1" if cancel_jobs else ""), read=document)


def restore_person(self: object, name: str) -> Call[None]:
    """Let a suspended or removed person in again."""
    return Call(method="POST", path=f"{_person_path(name)}/restore", body={}, read=lambda response: None)


def link_person(self: object, name: str, owner: str) -> Call[PersonJson]:
    """Give a person the name of an existing owner, and so that owner's jobs, secrets, keys and Unix account."""
    return post(f"{_person_path(name)}/link", {"owner": owner})


def teams(self: object) -> Call[TeamsJson]:
    """Return the `teams`, each with its `members`, `nodes` and `gpus`, and the `common_nodes`."""
    return get("/v1/teams")


def set_team(
    self: object, name: str, *, members: str | Iterable[str] | None = None, nodes: str | Iterable[str] | None = None
) -> Call[TeamChangeJson]:
    """Create a team, or replace the lists that are given. The result has who has `joined` and `left`, and `notes`.

    A member is a person's name or "token:ID", and "team:NAME" stands for a team's present members. A host of another
    team passes to this one.
    """
    return post(f"/v1/teams/{segment(name, 'team')}", {"members": _listed(members), "nodes": _listed(nodes)})


def remove_team(self: object, name: str) -> Call[TeamChangeJson]:
    """Remove a team, and make its hosts common. Raises NotFound."""
    return Call(method="DELETE", path=f"/v1/teams/{segment(name, 'team')}", read=document)


# The next three are for `gpulayer login`, and need no token.


def sign_in_offer() -> Call[SignInOfferJson]:
    return get("/v1/sign-in")


def start_sign_in(origin: str) -> Call[SignInStartJson]:
    return post("/v1/sign-in/start", {"origin": origin, "terminal": True})


def finish_sign_in(started: SignInStartJson, code: str) -> Call[SignedInJson]:
    return post("/v1/sign-in/finish", {"code": code, "verifier": started["verifier"], "origin": started["origin"]})


def _person_path(name: str) -> str:
    return f"/v1/people/{segment(name, 'person')}"


def _listed(given: str | Iterable[str] | None) -> list[str] | None:
    """A string is one element: a group's name may contain commas."""
    if given is None:
        return None
    return [given] if isinstance(given, str) else list(given)
