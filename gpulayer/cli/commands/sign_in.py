"""gpulayer cluster sign-in."""

import os
import sys
from typing import Annotated, Any
lazy from getpass import getpass

from cyclopts import Parameter

from gpulayer.cli.connection import LOCAL, Connection
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.options import Json
from gpulayer.cli.render import note, print_json, print_line
from gpulayer.files.text import TEXT_BYTES_MAX, decode_text, read_text
from gpulayer.model.errors import InvalidRequest, Refused
from gpulayer.model.units import format_duration, parse_duration
lazy from gpulayer.wire.api.responses.people import SignInSettingsJson


@Help(
    examples={
        "Show the settings.": "gpulayer cluster sign-in",
        "Connect a provider.": "gpulayer cluster sign-in --issuer https://id.example.org --client-id gpulayer",
        "Let the members of a group run jobs.": "gpulayer cluster sign-in --also-allow user=group:ml",
    },
    common_options="--issuer --client-id --client-secret-file --allow --also-allow",
    sections={
        "Connect the provider": "--issuer --client-id --client-secret-file --public-client --ca-file --page-url --off",
        "Admit people": "--allow --also-allow --groups-claim --scope --tokens-for --keys-for",
    },
)
def cluster_sign_in(
    *,
    issuer: Annotated[str | None, Parameter(metavar="URL")] = None,
    client_id: Annotated[str | None, Parameter(metavar="ID")] = None,
    client_secret_file: Annotated[str | None, Parameter(metavar="FILE")] = None,
    public_client: Annotated[bool, Parameter(negative=())] = False,
    allow: Annotated[tuple[str, ...], Parameter(metavar="RULE")] = (),
    also_allow: Annotated[tuple[str, ...], Parameter(metavar="RULE")] = (),
    page_url: Annotated[tuple[str, ...], Parameter(metavar="URL")] = (),
    groups_claim: Annotated[str | None, Parameter(metavar="NAME")] = None,
    scope: Annotated[tuple[str, ...], Parameter(metavar="NAME")] = (),
    ca_file: Annotated[str | None, Parameter(metavar="FILE")] = None,
    tokens_for: Annotated[str | None, Parameter(metavar="DURATION")] = None,
    keys_for: Annotated[str | None, Parameter(metavar="DURATION")] = None,
    off: Annotated[bool, Parameter(negative=())] = False,
    json: Json = False,
    connection: Connection = LOCAL,
) -> None:
    """Show or change single sign-on with an OpenID Connect provider.

    A setting that you leave out keeps its value. The value none resets --allow, --page-url, --scope and --ca-file.

    Parameters
    ----------
    issuer
        The provider's issuer, such as https://accounts.google.com.
    client_id
        The id under which the provider knows this cluster.
    client_secret_file
        A file that holds the client secret, or - for stdin or a hidden prompt.
    public_client
        Delete the stored client secret.
    allow
        ROLE=group:NAME, ROLE=domain:DOMAIN or ROLE=email:ADDRESS, where ROLE is consumer, read, user, submit or admin.
        Repeatable. It replaces all earlier rules, and asks first on a terminal. Default: nobody gets in.
    also_allow
        Add a rule, and keep the others. Repeatable.
    page_url
        The address at which people open the page, such as a proxy's. Repeatable. Default: each node's own.
    groups_claim
        The claim that lists a person's groups, such as roles or realm_access.roles. Default: groups.
    scope
        A scope to request besides openid. Repeatable. Default: email, profile and groups, if the provider has them.
    ca_file
        The certificate of the provider's private CA.
    tokens_for
        How long a sign-in lasts. Default: 12h.
    keys_for
        How long a person's keys work after their latest sign-in. Default: 30d.
    off
        Turn single sign-on off, and delete its settings.
    """
    if public_client and client_secret_file is not None:
        raise InvalidRequest("a public client has no secret", hint="omit --public-client or --client-secret-file")
    changes: dict[str, Any] = {
        "issuer": issuer,
        "client_id": client_id,
        "client_secret": _client_secret(client_secret_file, is_public=public_client),
        "allow": _repeated(allow + also_allow),
        "page_urls": _repeated(page_url),
        "groups_claim": groups_claim,
        "scopes": _repeated(scope),
        "ca_pem": _ca_pem(ca_file),
        "token_seconds": None if tokens_for is None else parse_duration(tokens_for, "tokens-for"),
        "key_seconds": None if keys_for is None else parse_duration(keys_for, "keys-for"),
    }
    has_changes = any(value is not None for value in changes.values())
    if off and has_changes:
        raise InvalidRequest("--off deletes all settings, so it takes no others", hint="give it alone")
    client = connection.client()
    if off:
        client.remove_sign_in()
    if changes["allow"] is not None and (earlier := client.sign_in_settings()) is not None:
        if allow:
            _confirm_dropping([rule for rule in earlier["allow"] if rule not in changes["allow"]])
        else:
            changes["allow"] = earlier["allow"] + changes["allow"]
    settings = client.set_sign_in(**changes) if has_changes else client.sign_in_settings()
    if json:
        print_json(settings)
    elif settings is None:
        print_line("single sign-on is off; --issuer and --client-id turn it on")
    else:
        _print_settings(settings)


def _confirm_dropping(rules: list[str]) -> None:
    """Name the rules that --allow would drop. On a terminal, raise Refused unless the user agrees."""
    if not rules:
        return
    note("--allow drops these rules, which --also-allow would keep:")
    for rule in rules:
        note(f"  {rule}")
    if not (os.isatty(0) and os.isatty(2)):
        return
    note("Drop them? [y/N]")
    if sys.stdin.readline(100).strip().lower() not in ("y", "yes"):
        raise Refused("nothing was changed", hint="add a rule with --also-allow")


def _client_secret(file: str | None, *, is_public: bool) -> str | None:
    """Return the new secret. An empty one deletes the stored secret, and None keeps it."""
    if is_public:
        return ""
    return None if file is None else _secret(file)


def _ca_pem(file: str | None) -> str | None:
    """Return the new CA certificate. An empty one deletes the stored certificate, and None keeps it."""
    if file is None:
        return None
    return "" if file == "none" else read_text(file, "ca-file")


def _repeated(values: tuple[str, ...]) -> list[str] | None:
    return [each for each in values if each != "none"] if values else None


def _secret(path: str) -> str:
    if path != "-":
        try:
            text = read_text(path, "client-secret-file")
        except InvalidRequest:  # its message has the path, which may be the secret itself
            raise InvalidRequest("client-secret-file: cannot read it as text", hint="check the path") from None
    elif os.isatty(0):
        text = getpass("Client secret (not shown): ")
    else:
        text = decode_text(sys.stdin.buffer.read(TEXT_BYTES_MAX), "client-secret-file: standard input")
    if not text.strip():
        raise InvalidRequest("the client secret is empty", hint="for a client without one, use --public-client")
    return text.strip()


def _print_settings(settings: SignInSettingsJson) -> None:
    secret = "with a secret" if settings["has_client_secret"] else "public"
    tokens = format_duration(settings["token_seconds"])
    keys = format_duration(settings["key_seconds"])
    lines = [
        ("issuer", settings["issuer"] + (" (private CA)" if settings["has_ca"] else "")),
        ("client", f"{settings['client_id']} ({secret})"),
        ("scopes", " ".join(settings["scopes"])),
        ("groups claim", settings["groups_claim"]),
        ("lifetimes", f"tokens {tokens}, keys {keys} after a sign-in"),
        *(("allow", rule) for rule in settings["allow"] or ["nobody; add a rule with --allow"]),
        *(("redirect URI", uri) for uri in settings["redirect_uris"]),
    ]
    for label, text in lines:
        print_line(f"{label:<14}{text}")
    advice = "" if settings["page_urls"] else "; for a proxy or a DNS name, set --page-url"
    note(f"register each redirect URI at the provider{advice}")
