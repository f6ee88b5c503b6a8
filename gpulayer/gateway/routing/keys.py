"""Find the gateway keys in a request, check them, and keep them from replicas. No I/O.

A key is recognized by its prefix, so an application's own Authorization header and cookies pass through.

For example, a request has `Authorization: Bearer gpl_abc…` and a cookie of the application's own. `Keys.take` finds the
key by the digest of that *secret*, and passes on only the cookie. It returns a `Grant`, which the gateway later asks
whether the request may reach a service, and if not, what to tell the client.

A *management key* may also use an engine's paths other than inference. A *job's key* is given to a batch job with
`--uses`, and opens only those models. A `Keys` holds the cluster's keys in one gateway worker process.
"""

import re
import time
from base64 import b64decode
from collections.abc import Iterable, Sequence
from hashlib import sha256

from gpulayer.core.gateway.key_access import covers, has_changed_owner, may_manage
from gpulayer.core.gateway.web_origins import CLAIM_PREFIX, split_key_id
from gpulayer.gateway.http.messages import RequestHead
from gpulayer.gateway.http.replies import Refusal, shown
from gpulayer.model.ids import JobId
from gpulayer.model.serving.gateway import ExposedService, GatewayKey

PREFIX = b"gpl_"
COOKIE = b"gpulayer_key"
COOKIE_SECONDS = 30 * 86400
# A browser sends one cookie for each path that matches.
COOKIES_MAX = 4
_HEADERS = (b"authorization", b"x-api-key", b"api-key", b"x-gpulayer-key")
_KEY = re.compile(PREFIX + rb"[\w-]{16}")
_CAUSES = {
    "key": ("is suspended", "the person who has suspended it, or an admin, can run gpulayer token restore {id}"),
    "owner": ("is suspended with its owner's access", "an admin can run gpulayer cluster restore-person {owner}"),
    "access": (
        "has expired with its owner's access",
        "it works again once an admin has run gpulayer cluster extend-person {owner} --for 90d",
    ),
}


class Grant:
    """What the keys of one request allow."""

    __slots__ = (
        "claims",
        "ended_claims",
        "former_key",
        "in_cookies",
        "is_explicit",
        "job_key",
        "keys",
        "open_job",
        "page_policy",
        "problem",
        "remedy",
        "secrets",
        "unknown_digest",
    )

    def __init__(self) -> None:
        self.keys: list[GatewayKey] = []
        """The valid keys."""
        self.secrets: list[bytes] = []
        self.job_key: GatewayKey | None = None
        """The key of a job with `--uses`, which has its own names for models. Only `keys` grant access."""
        self.problem = ""
        """Why a key of the request is not valid."""
        self.remedy = ""
        """What to do about the problem, unless that is to create a key."""
        self.former_key: GatewayKey | None = None
        """A key that has expired, or was revoked during the request, or that of a job's port. It is only recorded."""
        self.unknown_digest = ""
        """Of a key that this worker does not have. The daemon may remember its owner."""
        self.is_explicit = False
        """A valid key is in a header, which a browser never adds by itself."""
        self.in_cookies: Sequence[bytes] = ()
        """The secrets that are in no such header."""
        self.open_job: JobId | None = None
        """The service to which the request's port leads: an --expose-port, or a job's port. Neither needs a key."""
        self.claims: Sequence[bytes] = ()
        """The cookies that say to whose services the browser has signed in."""
        self.ended_claims: Sequence[bytes] = ()
        """The claims whose keys have expired or were revoked. They do not count."""
        self.page_policy: bytes | None = None
        """The response's header where services have several owners. None stands for a sandbox."""

    def drop(self, secret: bytes) -> None:
        at = self.secrets.index(secret)
        del self.secrets[at], self.keys[at]

    def key_for(self, service: ExposedService) -> GatewayKey | None:
        """Return the key that a request to the service is charged to."""
        for key in self.keys:
            if service.is_public or covers(key, service):
                return key
        return None

    def allows(self, service: ExposedService) -> bool:
        if service.is_public:
            return not self._is_for_earlier_owner(service)
        return self.key_for(service) is not None or service.job == self.open_job

    def _is_for_earlier_owner(self, service: ExposedService) -> bool:
        """Even a public service must not get the prompts that a program means for the earlier one of its name."""
        return self.is_explicit and all(has_changed_owner(key, service) for key in self.keys)

    def manages(self, service: ExposedService) -> bool:
        """A cookie does not count: any link would make a browser send it, and engines also act on a GET."""
        return any(
            may_manage(key, service) and secret not in self.in_cookies
            for key, secret in zip(self.keys, self.secrets, strict=True)
        )

    def management_refusal(self, service: ExposedService, path: bytes) -> Refusal:
        text = f"the path {shown(path)} is not an inference path of {service.name}, and needs a management key"
        hint = (
            "check the path; to manage the engine, its owner or an admin runs gpulayer token create --role invoke "
            f"--job {service.name} --manage, and sends that key in a header"
        )
        return Refusal(403, "management_key_required", text, hint)

    def refusal(self, service: ExposedService | None = None) -> Refusal:
        """Return the error for a request that `allows` has denied: 403 for a valid key and a service, or else 401."""
        create = f"create one with gpulayer token create --role invoke{f' --job {service.name}' if service else ''}"
        if self.keys and service is not None:
            if all(key.used_models for key in self.keys):
                text = f"a job's key opens only the models in its --uses that its owner may call, not {service.name}"
                return Refusal(403, "permission_denied", text, "see /v1/models")
            if all(key.rules.scope == "own_models" for key in self.keys):
                text = f"this key opens only its owner's models, and {service.name} is not one of them"
                return Refusal(403, "permission_denied", text, create)
            if all(has_changed_owner(key, service) for key in self.keys):
                text = f"this key is for an earlier {service.name}; that name now belongs to {service.owner}"
                return Refusal(403, "permission_denied", text, f"if you trust that owner, {create}")
            if all(key.rules.scope == "shared_models" for key in self.keys):
                text = f"this key opens only shared models, and {service.name} is not one"
                hint = f"its owner or an admin shares a model with gpulayer job update {service.name} --shared"
                return Refusal(403, "permission_denied", text, hint)
            if service.is_private:
                text = f"{service.name} is private, and this key does not belong to its owner"
                return Refusal(403, "permission_denied", text, "ask its owner for a key")
            if not service.is_for_all_users and all(key.rules.is_own_only and not key.service for key in self.keys):
                text = f"{service.name} is not shared, so a user's own key does not open it"
                hint = f"ask its owner or an admin to run gpulayer job update {service.name} --shared"
                return Refusal(403, "permission_denied", text, hint)
            return Refusal(403, "permission_denied", f"this key is not valid for {service.name}", create)
        if self.problem:
            return Refusal(401, "invalid_api_key", f"this key {self.problem}", self.remedy or create)
        return Refusal(401, "missing_api_key", "this request needs a key in Authorization: Bearer KEY", create)


def check_model(key: GatewayKey | None, model: str) -> None:
    """Raise Refusal if the key is limited to other models."""
    if key is not None and (models := key.rules.limits.models) and model not in models:
        raise Refusal(403, "model_not_allowed", f"this key may not use the model {shown(model)}", "see /v1/models")


def check_all_models(key: GatewayKey | None, service: ExposedService, hint: str) -> None:
    """Raise Refusal unless the key may use every model of a service, as an unread body could name any of them."""
    allowed = () if key is None else key.rules.limits.models
    if allowed and not (service.models and all(model in allowed for model in service.models)):
        raise Refusal(403, "model_not_allowed", f"this key may not use all of {service.name}", hint)


class Keys:
    def __init__(self, keys: Iterable[GatewayKey] = ()) -> None:
        self.sign_in_url = ""
        self._by_digest = {key.digest: key for key in keys}
        self._by_id = {key.id: key for key in self._by_digest.values()}
        self._verified: dict[bytes, GatewayKey] = {}
        """The valid keys that were presented, which saves hashing them again."""

    def take(self, head: RequestHead) -> Grant:
        """Check a request's keys, and put its other credentials among the headers that are passed on."""
        grant = Grant()
        fields = head.fields
        for name in _HEADERS:
            if name not in fields:
                continue
            value = fields[name]
            last_word = value.split()[-1] if PREFIX in value else b""  # as in `Bearer KEY`
            secret = last_word if last_word.startswith(PREFIX) else _in_basic(value)
            if secret:
                grant.is_explicit |= self.check(secret, grant)
            elif name != b"x-gpulayer-key":  # the application's own credential
                head.passed += b"%b: %b\r\n" % (name.title(), value)
        if b"cookie" in fields:
            self._take_cookies(head, grant)
        # A client may have put a key in any other header too.
        if PREFIX in head.passed:
            head.passed = b"".join(line for line in head.passed.splitlines(keepends=True) if not _KEY.search(line))
        return grant

    def _take_cookies(self, head: RequestHead, grant: Grant) -> None:
        """Check the keys in the gateway's own cookies, and pass on the application's cookies."""
        cookies = [cookie.strip() for cookie in head.fields[b"cookie"].split(b";")]
        key_start = COOKIE + b"="
        claims = [split_key_id(cookie) for cookie in cookies if cookie.startswith(CLAIM_PREFIX)]
        grant.ended_claims = [claim for claim, key_id in claims if key_id and self._has_ended(key_id)]
        grant.claims = [claim for claim, _ in claims if claim not in grant.ended_claims]
        if others := [cookie for cookie in cookies if not cookie.startswith((key_start, CLAIM_PREFIX))]:
            head.passed += b"Cookie: %b\r\n" % b"; ".join(others)
        if not is_same_origin(head):
            return
        in_headers = list(grant.secrets)
        secrets = [cookie.removeprefix(key_start) for cookie in cookies if cookie.startswith(key_start)]
        for secret in secrets[:COOKIES_MAX]:
            self.check(secret, grant)
        grant.in_cookies = [secret for secret in grant.secrets if secret not in in_headers]

    def _has_ended(self, key_id: str) -> bool:
        key = self._by_id.get(key_id)
        return key is None or (key.expires_at_utc is not None and key.expires_at_utc <= time.time())

    def take_used(self) -> list[GatewayKey]:
        """Return the valid keys that were presented since the last call. This costs a request nothing."""
        grant = Grant()
        for secret in self._verified:
            self.check(secret, grant)
        self._verified = {}
        return grant.keys

    def recheck(self, grant: Grant) -> None:
        """Remove from an earlier grant the keys that have been revoked or have expired."""
        grant.former_key = next(iter(grant.keys), grant.former_key)
        secrets = grant.secrets
        grant.secrets = []
        grant.keys = []
        for secret in secrets:
            self.check(secret, grant)

    def check(self, secret: bytes, grant: Grant) -> bool:
        """Add a key to the grant if it is valid."""
        key = self._verified.get(secret)
        if key is None:
            digest = sha256(secret).hexdigest()
            if (key := self._by_digest.get(digest)) is None:
                grant.unknown_digest = digest
                grant.problem = "is unknown, expired, revoked or not of the invoke role"
                return False
            self._verified[secret] = key
        if key.expires_at_utc is not None and key.expires_at_utc <= time.time():
            grant.former_key = key
            grant.problem = "has expired"
            if key.cause is not None:
                grant.problem, remedy = _CAUSES[key.cause]
                grant.remedy = remedy.format(id=key.id, owner=key.rules.owner)
            elif key.lapses:
                page = self.sign_in_url or "the cluster's web page"
                grant.problem = "is suspended, because its owner has not signed in for too long"
                grant.remedy = f"sign in at {page} to use the same key again"
            return False
        grant.secrets.append(secret)
        grant.keys.append(key)
        if key.used_models:
            grant.job_key = key
        return True


def _in_basic(value: bytes) -> bytes:
    """Return the key that is the password or the user name of Basic authentication, or b""."""
    if value[:6].lower() != b"basic ":
        return b""
    try:
        user, _, password = b64decode(value[6:] + b"==").partition(b":")
    except ValueError:
        return b""
    if password.startswith(PREFIX):
        return password
    if user.startswith(PREFIX):
        return user
    return b""


def is_same_origin(head: RequestHead) -> bool:
    """Return false if a page of another origin made the request. Such a page must not use a visitor's cookie."""
    origin = head.fields.get(b"origin")
    site = head.header(b"sec-fetch-site")
    if site == b"same-origin":  # also right behind a proxy that has changed the Host header
        return True
    if origin is None:  # browsers omit it for a GET that loads an image or a script
        return site not in (b"same-site", b"cross-site") or head.header(b"sec-fetch-mode") == b"navigate"
    return origin.partition(b"://")[2].lower() == head.fields.get(b"host", b"").lower()


def cookie_header(cookie: bytes, path: bytes, *, is_secure: bool, seconds: int | None) -> bytes:
    flags = b"HttpOnly; SameSite=Lax; Secure" if is_secure else b"HttpOnly; SameSite=Lax"
    age = b"" if seconds is None else b"Max-Age=%d; " % seconds
    return b"Set-Cookie: %b; Path=%b; %b%b\r\n" % (cookie, path, age, flags)
