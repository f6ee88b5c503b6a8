"""Check the claims of an ID token whose signature is valid, and decide who the person is and which role they get.

The checks are those of OpenID Connect Core 1.0, sections 3.1.3.7 and 5.3.2. A claim may hold any JSON value.
"""

import re
from collections.abc import Mapping

from msgspec import Struct

from gpulayer.model.access.people import PERSON_ROLES, PersonRole, Rule, SignInSettings
from gpulayer.model.errors import PermissionDenied

type Claims = Mapping[str, object]

CLOCK_SKEW_SECONDS = 120.0
# The provider issues the token during the request that fetches it.
TOKEN_AGE_SECONDS_MAX = 600.0
GOOGLE = "https://accounts.google.com"
_SUBJECT = re.compile(r"[ -~]{1,255}")
# Only ASCII, because the lower case of some other letters is an ASCII letter.
_EMAIL = re.compile(r"[!-?A-~]{1,64}@[A-Za-z0-9.-]{1,189}")
_STEM_LENGTH_MAX = 40
_CLOCK_HINT = "check the clocks of the leader and the provider"


class Identity(Struct, frozen=True, kw_only=True):
    subject: str
    stem: str
    """The start of a new person's name."""
    email: str = ""
    """In lower case. Empty unless it is verified."""
    domain: str = ""
    groups: frozenset[str] = frozenset()
    email_gap: str = ""
    """Why the rules for domains and addresses could not be applied."""
    groups_gap: str = ""
    """Why the rules for groups could not be applied."""

    @property
    def gaps(self) -> tuple[str, ...]:
        return tuple(filter(None, (self.email_gap, self.groups_gap)))


def invalid_token(code: str, problem: str, hint: str = "tell an admin of the cluster") -> PermissionDenied:
    return PermissionDenied(f"the provider's ID token {problem}", hint=hint, code=code)


def check_id_token(claims: Claims, settings: SignInSettings, nonce: str, now_utc: float) -> None:
    """Raise PermissionDenied unless the provider has just issued the token, to this client and for this sign-in."""
    issuer = settings.provider.issuer
    spellings = (issuer, "accounts.google.com") if issuer == GOOGLE else (issuer,)
    if claims.get("iss") not in spellings:
        raise invalid_token("wrong_issuer", f"has the issuer {claims.get('iss')!r:.200}, not {issuer}")
    audience = claims.get("aud")
    audiences = audience if isinstance(audience, list) else [audience]
    # With several audiences, only `azp` says which of them has asked for the token.
    party = claims.get("azp", audiences[0] if len(audiences) == 1 else None)
    if settings.client_id not in audiences or party != settings.client_id:
        raise invalid_token("wrong_audience", f"was not issued to the client {settings.client_id}")
    if claims.get("nonce") != nonce:
        raise invalid_token("wrong_nonce", "belongs to another sign-in: its nonce differs", "sign in again")
    _check_times(claims, now_utc)
    subject = claims.get("sub")
    if not isinstance(subject, str) or not _SUBJECT.fullmatch(subject):
        raise invalid_token("wrong_subject", "has no subject of 1 to 255 ASCII characters")


def _check_times(claims: Claims, now_utc: float) -> None:
    expires = _time(claims, "exp")
    issued = _time(claims, "iat")
    begins = max(issued, _time(claims, "nbf")) if "nbf" in claims else issued
    if expires < now_utc - CLOCK_SKEW_SECONDS:
        raise invalid_token("wrong_time", f"expired {now_utc - expires:.0f}s ago", _CLOCK_HINT)
    if begins > now_utc + CLOCK_SKEW_SECONDS:
        raise invalid_token("wrong_time", f"is valid only in {begins - now_utc:.0f}s", _CLOCK_HINT)
    if issued < now_utc - TOKEN_AGE_SECONDS_MAX:
        raise invalid_token("wrong_time", f"was issued {now_utc - issued:.0f}s ago", _CLOCK_HINT)


def _time(claims: Claims, name: str) -> float:
    value = claims.get(name)
    if not isinstance(value, int | float) or not 0 <= value < 10**12:  # also false for NaN
        raise invalid_token("wrong_time", f"has no valid time in {name}")
    return value


def lacks_claims_for_rules(claims: Claims, settings: SignInSettings) -> bool:
    """Return whether the rules need the userinfo endpoint. Okta, for one, leaves claims out of its ID tokens."""
    lacks_groups = settings.has_rule_of("group") and _at(claims, settings.groups_claim) is None
    lacks_email = settings.has_rule_of("domain", "email") and _email_verified(claims) is None
    return lacks_groups or lacks_email


def with_userinfo(claims: Claims, userinfo: Claims) -> Claims:
    """Add the claims that the ID token lacks. Raises PermissionDenied if they are about somebody else."""
    if userinfo.get("sub") != claims["sub"]:
        raise invalid_token("wrong_subject", "and its userinfo have different subjects")
    merged = {**userinfo, **claims}
    # An address counts as verified only by the document that it came from.
    source = userinfo if _email_verified(claims) is None and "email" in userinfo else claims
    return merged | {name: source.get(name) for name in ("email", "email_verified", "xms_edov")}


def identity_of(claims: Claims, settings: SignInSettings) -> Identity:
    email_gap = ""
    given = claims.get("email")
    is_verified = isinstance(given, str) and bool(_EMAIL.fullmatch(given) and _email_verified(claims))
    email = str(given).lower() if is_verified else ""
    if not email and settings.has_rule_of("domain", "email"):
        email_gap = "the provider has sent no verified email address, so only rules for groups can match"

    domain = email.partition("@")[2]
    if settings.provider.issuer == GOOGLE and not isinstance(claims.get("hd"), str):
        # Anybody can make a private Google account with a company's address, and keep it after leaving.
        domain = ""

    groups_gap = ""
    listed = _at(claims, settings.groups_claim)
    groups = listed if isinstance(listed, list) else [listed]
    if listed is None and settings.has_rule_of("group"):
        is_overage = _at(claims, f"_claim_names.{settings.groups_claim}") is not None
        groups_gap = f"the provider has sent no claim {settings.groups_claim}"
        if is_overage:
            groups_gap += ", because this person has too many groups (app roles have no such limit)"
        elif settings.groups_claim.startswith(("realm_access.", "resource_access.")):
            groups_gap += " (in Keycloak, turn on Add to ID token in the mapper of these roles)"

    return Identity(
        subject=str(claims["sub"]),
        stem=_stem(email, claims.get("preferred_username"), given),
        email=email,
        domain=domain,
        groups=frozenset(_group(each) for each in groups if isinstance(each, str)),
        email_gap=email_gap,
        groups_gap=groups_gap,
    )


def role_of(identity: Identity, rules: tuple[Rule, ...]) -> PersonRole | None:
    matched = {rule.role for rule in rules if _matches(rule, identity)}
    return next((role for role in PERSON_ROLES if role in matched), None)


def gaps_above(role: PersonRole, identity: Identity, rules: tuple[Rule, ...]) -> list[str]:
    """Return why rules that give a higher role could not be applied."""
    higher = PERSON_ROLES[: PERSON_ROLES.index(role)]
    kinds = {rule.kind for rule in rules if rule.role in higher}
    gaps = {identity.groups_gap if kind == "group" else identity.email_gap for kind in kinds}
    return sorted(filter(None, gaps))


def _matches(rule: Rule, identity: Identity) -> bool:
    if rule.kind == "group":
        return _group(rule.value) in identity.groups
    return rule.value.lower() == (identity.domain if rule.kind == "domain" else identity.email)


def _group(name: str) -> str:
    """Keycloak sends a group's path, such as /team."""
    return name.removeprefix("/")


def _email_verified(claims: Claims) -> bool | None:
    """Return None if the claims do not say. Cognito sends a string, and Entra ID has a claim of its own."""
    value = claims.get("email_verified")
    if value is None:
        value = claims.get("xms_edov")
    if value is None or claims.get("email") is None:
        return None
    return value is True or value in ("true", "True", "1")


def _at(claims: Claims, path: str) -> object:
    """Return the claim with this name, or else the nested one, as in realm_access.roles."""
    if path in claims:
        return claims[path]
    found: object = claims
    for name in path.split("."):
        found = found.get(name) if isinstance(found, Mapping) else None
    return found


def _stem(*candidates: object) -> str:
    """Make the start of a user name from the first usable claim. It grants nothing, so the claim may be unverified."""
    for each in candidates:
        if isinstance(each, str):
            letters = re.sub(r"[^a-z0-9_.-]", "", each.partition("@")[0].lower())
            if stem := letters.lstrip("0123456789.-")[:_STEM_LENGTH_MAX]:
                return stem
    return "person"
