"""The record of a person, and the settings that admit people through an OpenID Connect provider.

See docs/operate/users.md and docs/operate/sign-in.md.
"""

from typing import Literal, TypeAlias, TypedDict

from msgspec import Struct

PersonRole: TypeAlias = Literal["admin", "submit", "user", "read", "consumer"]
PERSON_ROLES: tuple[PersonRole, ...] = ("admin", "submit", "user", "read", "consumer")
"""A person who matches several rules gets the first of their roles."""
ROLES_WITH_JOBS = ("admin", "submit", "user")
RuleKind: TypeAlias = Literal["group", "domain", "email"]

# The most people that one admin command takes.
CLASS_MAX = 1000
NAME_SUFFIX = "@sso"
"""Ends every name that is derived from a claim. No node takes such a name for a Unix account."""
# The client secret is an ordinary secret. No caller can have this owner's name.
CLIENT_SECRET_OWNER = "cluster:sign-in"
CLIENT_SECRET_NAME = "client-secret"

# Includes the removed people. Each takes about 300 bytes.
PEOPLE_MAX = 50_000
# One for each browser and machine. A further sign-in ends the oldest.
TOKENS_PER_PERSON_MAX = 10
RULES_MAX = 200
TOKEN_SECONDS = 12 * 3600.0
KEY_SECONDS = 30 * 86400.0


class Person(Struct, frozen=True, kw_only=True):
    """What the cluster records about a name, which is the record's key in the state.

    The first six fields are set only for a person who signs in, whom the issuer and the subject identify.
    """

    issuer: str = ""
    subject: str = ""
    email: str = ""
    """Only for display. Empty unless the provider has verified it."""
    role: PersonRole | None = None
    """None if no rule matched at their latest sign-in."""
    signed_in_at_utc: float = 0.0
    keys_lapse_at_utc: float = 0.0
    """From then on their gateway keys are refused, until they sign in again."""
    is_suspended: bool = False
    end_date_utc: float | None = None
    has_ended: bool = False
    """The leader has seen the end date pass."""
    announced_end_utc: float = 0.0
    """The latest end date or expiry of a login about which the admins were told."""
    removed_at_utc: float = 0.0
    """It is 0 in an old record of a removal, which has left the local socket open to them."""
    former_teams: tuple[str, ...] = ()
    """Those that a removal has taken them out of. Only the report of GPU time reads this."""

    @property
    def signs_in(self) -> bool:
        return bool(self.subject)

    @property
    def is_restricted(self) -> bool:
        return self.is_suspended or self.end_date_utc is not None or bool(self.removed_at_utc)

    @property
    def is_barred(self) -> bool:
        """Whether their queued jobs and their schedules are held."""
        return self.is_suspended or self.has_ended


class Departure(TypedDict):
    """The names of a person's things, by what a removal or an end date does to them. Tokens and keys have ids."""

    parked: list[str]
    held: list[str]
    continuing: list[str]
    tokens: list[str]
    keys: list[str]
    schedules: list[str]


class Rule(Struct, frozen=True, kw_only=True):
    role: PersonRole
    kind: RuleKind
    value: str

    def __str__(self) -> str:
        return f"{self.role}={self.kind}:{self.value}"


class Provider(Struct, frozen=True, kw_only=True):
    """The checked contents of a provider's discovery document."""

    issuer: str
    """As the provider spells it, with or without a trailing slash."""
    authorization_endpoint: str
    token_endpoint: str
    jwks_uri: str
    userinfo_endpoint: str = ""
    offered_scopes: tuple[str, ...] = ()
    """Those of email, profile and groups that it supports."""
    takes_basic_auth: bool = True
    """Otherwise the client secret goes into the request's body."""


class SignInSettings(Struct, frozen=True, kw_only=True):
    provider: Provider
    client_id: str
    rules: tuple[Rule, ...] = ()
    urls: tuple[str, ...] = ()
    """The origins at which the provider may return a browser. Empty for the one at which the page was opened."""
    groups_claim: str = "groups"
    scopes: tuple[str, ...] = ()
    """Empty to choose them from `provider.offered_scopes`."""
    ca_pem: str = ""
    """If set, the only CAs that may certify the provider."""
    token_seconds: float = TOKEN_SECONDS
    key_seconds: float = KEY_SECONDS

    def has_rule_of(self, *kinds: RuleKind) -> bool:
        return any(rule.kind in kinds for rule in self.rules)

    @property
    def requested_scopes(self) -> tuple[str, ...]:
        """Google and Keycloak refuse a scope that they do not know, and Dex and Okta send no groups without theirs."""
        offered = [each for each in self.provider.offered_scopes if each != "groups" or self.has_rule_of("group")]
        return tuple(dict.fromkeys(("openid", *(self.scopes or offered))))


def is_derived_name(name: str) -> bool:
    return name.endswith(NAME_SUFFIX)


def includes(role: PersonRole | None, other: str) -> bool:
    """Return whether `role` may do everything that `other` may. Neither `user` nor `read` includes the other."""
    if role is None:
        return False
    if role == "admin":
        return True
    if role == "submit":
        return other != "admin"
    return other in (role, "consumer")
