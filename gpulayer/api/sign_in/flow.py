"""The authorization code flow with PKCE, without any state on a node until a person has signed in (decision 0060).

    client (page or CLI)              any node                 leader                  provider
      start ──────────────────────────> verifier, state, URL
      opens the URL ─────────────────────────────────────────────────────────────────> code
      finish(code, verifier) ─────────> takes turns ─────────> redeems the code ──────> ID token
      token <───────────────────────────────────────────────── commits SignIn

Only the client keeps the verifier. The state, the nonce and the PKCE challenge are hashes of it, so a code is useless
to anybody else, even with a provider that ignores PKCE.
"""

import base64
import time
from collections.abc import Mapping
from hashlib import sha256
from secrets import token_urlsafe
from urllib.parse import quote, urlencode

import structlog
from msgspec import Struct

from gpulayer.api.access.new_tokens import new_token_id
from gpulayer.api.components.cluster import Cluster
from gpulayer.api.sign_in.provider import ProviderFailed, connect
from gpulayer.core import id_claims
from gpulayer.core.cluster.access.people import name_of, obstacle_to_sign_in
from gpulayer.core.cluster.applied import error_of
from gpulayer.core.cluster.commands import SignIn, WithdrawRole
from gpulayer.model.access.people import CLIENT_SECRET_NAME, CLIENT_SECRET_OWNER, SignInSettings
from gpulayer.model.errors import NotFound, PermissionDenied
from gpulayer.model.state.cluster import ClusterState
from gpulayer.wire.api.responses.people import SignedInJson, SignInStartJson
from gpulayer.wire.api.sign_in import FinishSignInBody, StartSignInBody, normal_origin

log = structlog.get_logger()

RETURN_PATH = "/ui/sign-in"
# ui/views/sign_in.js shows the code of such a sign-in, instead of redeeming it.
TERMINAL_PREFIX = "terminal."


class SignInOffer(Struct, frozen=True, kw_only=True):
    """The part of the state that a node needs to start a sign-in."""

    cluster_id: str = ""
    issuer: str = ""
    """Empty if single sign-on is off."""
    authorization_endpoint: str = ""
    client_id: str = ""
    scopes: tuple[str, ...] = ()
    urls: tuple[str, ...] = ()


def offer_in(state: ClusterState) -> SignInOffer:
    if (settings := state.sign_in) is None:
        return SignInOffer(cluster_id=state.cluster_id)
    return SignInOffer(
        cluster_id=state.cluster_id,
        issuer=settings.provider.issuer,
        authorization_endpoint=settings.provider.authorization_endpoint,
        client_id=settings.client_id,
        scopes=settings.requested_scopes,
        urls=settings.urls,
    )


def not_configured() -> NotFound:
    hint = "use a token; an admin sets it up with gpulayer cluster sign-in"
    return NotFound("this cluster has no single sign-on", hint=hint)


def start(offer: SignInOffer, body: StartSignInBody) -> SignInStartJson:
    if not offer.issuer:
        raise not_configured()
    verifier = token_urlsafe(32)
    origin = _origin(offer.urls, body.origin)
    state = (TERMINAL_PREFIX if body.terminal else "") + _hashed("state " + verifier)
    query = {
        "response_type": "code",
        "client_id": offer.client_id,
        "redirect_uri": origin + RETURN_PATH,
        "scope": " ".join(offer.scopes),
        "state": state,
        "nonce": _nonce(verifier),
        "code_challenge": _hashed(verifier),
        "code_challenge_method": "S256",
    }
    separator = "&" if "?" in offer.authorization_endpoint else "?"
    url = offer.authorization_endpoint + separator + urlencode(query, quote_via=quote)
    return {"url": url, "origin": origin, "state": state, "verifier": verifier}


async def finish(cluster: Cluster, body: FinishSignInBody, env: Mapping[str, str]) -> SignedInJson:
    """Redeem a code and issue a token, on the leader. A stranger's refusal adds nothing to the Raft log."""
    if (settings := cluster.state.sign_in) is None:
        raise not_configured()
    identity = await _identify(settings, cluster.secret(CLIENT_SECRET_OWNER, CLIENT_SECRET_NAME), body, env)
    issuer = settings.provider.issuer
    state = cluster.state
    if (obstacle := obstacle_to_sign_in(state, issuer, identity.subject)) is not None:
        raise error_of(obstacle)
    assert state.sign_in is not None
    # The rules may have changed while the provider answered.
    if (role := id_claims.role_of(identity, state.sign_in.rules)) is None:
        name = name_of(state.people, issuer, identity.subject)
        if name is not None and state.people[name].role is not None:
            await cluster.propose(WithdrawRole(issuer=issuer, subject=identity.subject))
        raise _no_role(identity)
    secret = "gpl_" + token_urlsafe(32)
    token_id = new_token_id()
    command = SignIn(
        issuer=issuer,
        subject=identity.subject,
        stem=identity.stem,
        email=identity.email,
        role=role,
        token=token_id,
        digest=sha256(secret.encode()).hexdigest(),
    )
    name = (await cluster.propose(command)).name
    if gaps := id_claims.gaps_above(role, identity, state.sign_in.rules):
        log.warning("sign_in.rules_skipped", person=name, role=role, reason="; ".join(gaps))
    token = cluster.state.tokens.get(token_id)  # it may be revoked already
    expires_at_utc = token.expires_at_utc if token else None
    return {"token": secret, "name": name, "role": role, "expires_at_utc": expires_at_utc or cluster.time_utc()}


async def _identify(
    settings: SignInSettings, secret: str | None, body: FinishSignInBody, env: Mapping[str, str]
) -> id_claims.Identity:
    provider = settings.provider
    redirect_uri = _origin(settings.urls, body.origin) + RETURN_PATH
    form = {"code": body.code, "code_verifier": body.verifier, "redirect_uri": redirect_uri}
    async with connect(provider.issuer, settings.ca_pem, env) as client:
        id_token, access_token = await client.exchange(settings, secret, form)
        claims = await client.verified(provider, id_token)
        id_claims.check_id_token(claims, settings, _nonce(body.verifier), time.time())
        is_needed = id_claims.lacks_claims_for_rules(claims, settings)
        if provider.userinfo_endpoint and (is_needed or "email" not in claims):
            try:
                claims = id_claims.with_userinfo(claims, await client.userinfo(provider, access_token))
            except ProviderFailed:
                # Without the claims that the rules need, an outage would lower the person's role.
                if is_needed:
                    raise
    return id_claims.identity_of(claims, settings)


def _no_role(identity: id_claims.Identity) -> PermissionDenied:
    gaps = "".join(f"; {each}" for each in identity.gaps)
    return PermissionDenied(
        f"no rule of this cluster gives {identity.email or identity.stem} a role{gaps}",
        hint="ask an admin to add one with gpulayer cluster sign-in --also-allow",
        code="no_role",
    )


def _origin(urls: tuple[str, ...], own: str) -> str:
    own = normal_origin(own)
    return own if own in urls or not urls else urls[0]


def _nonce(verifier: str) -> str:
    return _hashed("nonce " + verifier)


def _hashed(text: str) -> str:
    return base64.urlsafe_b64encode(sha256(text.encode()).digest()).rstrip(b"=").decode()
