"""Send requests to an OpenID Connect provider, and verify the signatures of its ID tokens.

Every reply is bounded in size and time, and no redirect is followed. Nothing is cached: the signing keys are fetched
after each successful exchange of a code, so a rotation needs no handling, and a stranger cannot cause that request.
httpx and joserfc are imported at the first use, in a thread.
"""

import base64
import json
import logging
import re
import ssl
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import asynccontextmanager
from ipaddress import ip_address
from typing import Any
from urllib.parse import quote_plus, urlsplit

import httpx
import trio
from joserfc import jwk, jws
from joserfc.errors import JoseError

from gpulayer import __version__
from gpulayer.core.id_claims import Claims, invalid_token
from gpulayer.model.access.people import Provider, SignInSettings
from gpulayer.model.errors import GpulayerError, InvalidRequest, PermissionDenied, Unreachable
from gpulayer.system.outbound import outbound
from gpulayer.wire.api.fields import Json

# For all requests of one sign-in together.
SECONDS_MAX = 10.0
REPLY_BYTES_MAX = 2**20
SIGNING_KEYS_MAX = 100
DESCRIPTION_CHARACTERS_MAX = 300
# Neither `none` nor an HMAC, whose key would be the client secret or, in a known attack, the public key.
ALGORITHMS = ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512", "Ed25519", "EdDSA")
_URL = re.compile(r"https?://[!$-~]{1,2000}")
_ADMIN_HINT = "an admin can check the settings with gpulayer cluster sign-in"


class ProviderFailed(Unreachable):
    default_code = "provider_failed"
    description = ""
    """The provider's own text. It is only for the log, because anyone can attempt a sign-in."""


class ProviderClient:
    """Get one from `connect`."""

    def __init__(self, ca_pem: str, env: Mapping[str, str]) -> None:
        self._ca_pem = ca_pem
        self._env = env

    async def discover(self, issuer: str) -> Provider:
        """Fetch and check the discovery document. `issuer` may differ from the provider's by a trailing slash."""
        url = issuer.rstrip("/") + "/.well-known/openid-configuration"
        return _provider_in(await self._get("discovery document", url), issuer)

    async def exchange(self, settings: SignInSettings, secret: str | None, form: Mapping[str, str]) -> tuple[str, str]:
        """Redeem a code. Returns the unverified ID token, and the access token."""
        data = {"grant_type": "authorization_code", **form}
        headers = {}
        if secret is None:
            data["client_id"] = settings.client_id
        elif settings.provider.takes_basic_auth:
            pair = f"{quote_plus(settings.client_id)}:{quote_plus(secret)}"  # RFC 6749, section 2.3.1
            headers["Authorization"] = "Basic " + base64.b64encode(pair.encode()).decode()
        else:
            data |= {"client_id": settings.client_id, "client_secret": secret}
        status, reply = await self._request("token endpoint", settings.provider.token_endpoint, headers, data)
        if status != 200:
            basic = headers.get("Authorization", "").removeprefix("Basic ")
            raise _exchange_error(status, reply, secrets=(basic, secret or "", *form.values()))
        id_token = (reply or {}).get("id_token")
        access_token = (reply or {}).get("access_token")
        if not isinstance(id_token, str):
            raise ProviderFailed("the provider's token endpoint has sent no ID token", hint=_ADMIN_HINT)
        return id_token, access_token if isinstance(access_token, str) else ""

    async def verified(self, provider: Provider, id_token: str) -> Claims:
        """Return the claims of a token that one of the provider's current keys has signed."""
        keys = (await self._get("signing keys", provider.jwks_uri)).get("keys")
        usable = [each for each in keys if isinstance(each, dict)] if isinstance(keys, list) else []
        return await trio.to_thread.run_sync(verified_claims, id_token, usable[:SIGNING_KEYS_MAX])

    async def userinfo(self, provider: Provider, access_token: str) -> Claims:
        return await self._get("userinfo", provider.userinfo_endpoint, {"Authorization": f"Bearer {access_token}"})

    async def _get(self, what: str, url: str, headers: Mapping[str, str] | None = None) -> Json:
        status, reply = await self._request(what, url, headers or {})
        if status != 200 or reply is None:
            problem = "is not a JSON object" if status == 200 else f"has the status {status}"
            raise ProviderFailed(f"the reply for the provider's {what} at {url} {problem}", hint=_ADMIN_HINT)
        return reply

    async def _request(
        self, what: str, url: str, headers: Mapping[str, str], form: Mapping[str, str] | None = None
    ) -> tuple[int, Json | None]:
        """Return the status, and the body if it is a JSON object."""
        content = bytearray()
        try:
            # The endpoints may be on several hosts, of which only some are behind the proxy.
            client = await trio.to_thread.run_sync(_new_client, url, self._ca_pem, self._env)
            async with client, client.stream("POST" if form else "GET", url, headers=headers, data=form) as response:
                async for part in response.aiter_raw():  # not decompressed, so that the limit holds
                    content += part
                    if len(content) > REPLY_BYTES_MAX:
                        break
        except (httpx.HTTPError, httpx.InvalidURL, OSError, ValueError) as error:
            raise _request_error(what, url, error) from None
        if len(content) > REPLY_BYTES_MAX:
            problem = f"the reply for the provider's {what} is larger than {REPLY_BYTES_MAX // 2**20} MiB"
            raise ProviderFailed(problem, hint=_ADMIN_HINT)
        return response.status_code, _object_in(bytes(content))


@asynccontextmanager
async def connect(issuer: str, ca_pem: str, env: Mapping[str, str]) -> AsyncIterator[ProviderClient]:
    """Yield a client. Raises ProviderFailed if the block takes more than SECONDS_MAX."""
    with trio.move_on_after(SECONDS_MAX):
        yield ProviderClient(ca_pem, env)
        return
    hint = "try again later; existing tokens and keys keep working"
    raise ProviderFailed(f"the provider {issuer} did not answer within {SECONDS_MAX:g}s", hint=hint)


def _new_client(url: str, ca_pem: str, env: Mapping[str, str]) -> httpx.AsyncClient:
    logging.getLogger("httpx").setLevel(logging.WARNING)  # it would log every stranger's attempt
    headers = {"User-Agent": f"gpulayer/{__version__}", "Accept": "application/json", "Accept-Encoding": "identity"}
    try:
        way = outbound(url, env, ca_pem)
    except ssl.SSLError, ValueError, TypeError:
        hint = "a certificate starts with -----BEGIN CERTIFICATE"
        raise InvalidRequest("ca_pem: not a PEM certificate", hint=hint, field="ca_pem") from None
    return httpx.AsyncClient(timeout=None, headers=headers, **way.httpx_options())


def _request_error(what: str, url: str, error: Exception) -> ProviderFailed:
    """An error's own text may quote a header, so only its type is shown."""
    cause: BaseException | None = error
    while cause is not None and not isinstance(cause, ssl.SSLCertVerificationError):
        cause = cause.__cause__ or cause.__context__
    if cause is not None:
        hint = "for a private CA, an admin runs gpulayer cluster sign-in --ca-file FILE"
        return ProviderFailed(f"the certificate of {url} is not trusted: {cause.verify_message}", hint=hint)
    hint = "check that the provider is up, and that the leader can reach it"
    return ProviderFailed(f"cannot get the provider's {what} from {url} ({type(error).__name__})", hint=hint)


def _exchange_error(status: int, reply: Json | None, secrets: Iterable[str]) -> GpulayerError:
    """The message leaves out the provider's description, because it may quote the request."""
    code = (reply or {}).get("error")
    if code == "invalid_grant":
        problem = "the provider refused the code: it was already used, has expired, or belongs to another sign-in"
        return PermissionDenied(problem, hint="sign in again", code="wrong_code")
    problem = f"the provider's token endpoint responded with status {status}"
    if status == 401 or code in ("invalid_client", "unauthorized_client"):
        problem = "the provider refused this cluster's client id or client secret"
    named = f" ({code})" if isinstance(code, str) and re.fullmatch(r"[a-z_]{1,40}", code) else ""
    description = (reply or {}).get("error_description")
    if not isinstance(description, str):
        return ProviderFailed(problem + named, hint=_ADMIN_HINT)
    for secret in filter(None, secrets):
        description = description.replace(secret, "[hidden]").replace(quote_plus(secret), "[hidden]")
    hint = f"the leader's log has the provider's reason, under sign_in.failed; {_ADMIN_HINT}"
    error = ProviderFailed(problem + named, hint=hint)
    error.description = re.sub(r"[^ -~]+", " ", description[:DESCRIPTION_CHARACTERS_MAX])
    return error


def _object_in(content: bytes) -> Json | None:
    try:
        document = json.loads(content)
    except ValueError, RecursionError:
        return None
    return document if isinstance(document, dict) else None


# --- the discovery document -----------------------------------------------------------------------------------------


def is_loopback(url: str) -> bool:
    try:
        host = urlsplit(url).hostname or ""
        return host == "localhost" or ip_address(host).is_loopback
    except ValueError:
        return False


def is_protected(url: str) -> bool:
    """Return whether a URL is well-formed, has no password, and uses TLS or stays on this host."""
    try:
        parts = urlsplit(url)
        is_well_formed = bool(_URL.fullmatch(url) and parts.hostname and parts.port != 0 and "@" not in parts.netloc)
    except ValueError:
        return False
    return is_well_formed and (parts.scheme == "https" or is_loopback(url))


def _provider_in(document: Json, wanted: str) -> Provider:
    def endpoint(key: str) -> str:
        url = document.get(key)
        # A remote provider must not point the leader at its own loopback.
        if not isinstance(url, str) or not is_protected(url) or (is_loopback(url) and not is_loopback(wanted)):
            raise _unusable(f"has no https URL in {key}", "check the provider's public address")
        return url

    def listed(key: str, default: list[str]) -> list[Any]:
        return found if isinstance(found := document.get(key), list) else default

    issuer = endpoint("issuer")
    if issuer.rstrip("/") != wanted.rstrip("/"):
        raise _unusable(
            f"names the issuer {issuer}", "use that issuer; for Entra ID, use the one with your tenant's id"
        )
    if "code" not in listed("response_types_supported", ["code"]):
        raise _unusable("does not offer the authorization code flow", "enable it at the provider")
    if not any(each in ALGORITHMS for each in listed("id_token_signing_alg_values_supported", ["RS256"])):
        raise _unusable("offers no public-key signature for ID tokens", "give the provider a signing key")
    scopes = listed("scopes_supported", ["email", "profile"])
    methods = listed("token_endpoint_auth_methods_supported", [])
    return Provider(
        issuer=issuer,
        authorization_endpoint=endpoint("authorization_endpoint"),
        token_endpoint=endpoint("token_endpoint"),
        jwks_uri=endpoint("jwks_uri"),
        userinfo_endpoint=endpoint("userinfo_endpoint") if document.get("userinfo_endpoint") else "",
        offered_scopes=tuple(each for each in ("email", "profile", "groups") if each in scopes),
        takes_basic_auth="client_secret_basic" in methods or "client_secret_post" not in methods,
    )


def _unusable(problem: str, hint: str) -> InvalidRequest:
    return InvalidRequest(f"issuer: the provider's discovery document {problem}", hint=hint, field="issuer")


# --- signatures -----------------------------------------------------------------------------------------------------


def verified_claims(id_token: str, keys: list[Json]) -> Claims:
    """Return a token's claims. Raises PermissionDenied unless one of `keys`, which are JWKs, has signed it."""
    malformed = (JoseError, ValueError, TypeError, LookupError, AttributeError, RecursionError)
    registry = jws.JWSRegistry(algorithms=ALGORITHMS, strict_check_header=False)
    registry.max_header_length = 16 * 1024  # some providers put their certificate there
    try:
        signed = jws.extract_compact(id_token.encode(), registry=registry)
        algorithm, key_id = signed.protected["alg"], signed.protected.get("kid")
    except malformed:
        raise invalid_token("wrong_signature", "is not a signed JWT", "turn off the encryption of ID tokens") from None
    if algorithm not in ALGORITHMS:
        hint = "set the provider to sign with a public key, as with RS256"
        raise invalid_token("wrong_algorithm", f"uses the algorithm {algorithm!r:.20}, which is not accepted", hint)
    for key in keys:
        if key_id is not None and key.get("kid") != key_id:
            continue
        try:
            is_signer = jws.validate_compact(signed, jwk.import_key(key), registry=registry)
        except malformed:
            continue  # a key of another type or use
        if is_signer and (claims := _object_in(signed.payload)) is not None:
            return claims
    raise invalid_token("wrong_signature", "has no valid signature from any of the provider's current keys")
