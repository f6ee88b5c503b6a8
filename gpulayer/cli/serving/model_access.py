"""Find what a client needs to call a served model: its URL, a key, and the certificate authority."""

import os
import socket
import ssl
import time
from contextlib import suppress
from typing import ClassVar
from urllib.parse import urlsplit

lazy import httpx

from gpulayer.cli.gateway.urls import KEY_RULE
from gpulayer.client.connecting.logins import fingerprint, logins_directory
from gpulayer.client.sync import Client
from gpulayer.model.errors import GpulayerError, StorageFailed
from gpulayer.model.redaction import WithSecrets
from gpulayer.system.outbound import Outbound, outbound
lazy from gpulayer.wire.api.responses.endpoints import UrlJson

_HANDSHAKE_SECONDS_MAX = 5.0
_KEY_SECONDS_MAX = 3.0
_WIDE_KEY_SECONDS = 12 * 3600.0


class ModelAccess(WithSecrets, frozen=True):
    secrets: ClassVar = ("key",)

    base_url: str
    key: str | None = None
    key_id: str = ""
    problem: str = ""
    """Why there is no key, although one is needed."""
    authority: str = ""
    """The cluster's CA, if the gateway's certificate is from it."""

    def save_authority(self) -> str:
        """Return the path of a file with the CA."""
        directory = os.path.dirname(logins_directory(os.environ))
        path = os.path.join(directory, f"ca-{fingerprint(self.authority)[-12:].replace(':', '')}.pem")
        try:
            os.makedirs(directory, exist_ok=True)
            with open(path, "w") as file:
                file.write(self.authority)
        except OSError as error:
            raise StorageFailed(f"cannot write {path}: {error.strerror}", hint="check $XDG_CONFIG_HOME") from error
        return path


def access_to(client: Client, job: str, *others: str, label: str, key: str | None = None) -> ModelAccess:
    """Unless there is a `key` or the services are public, create one that only this service accepts.

    A key cannot name several services. With `others`, it opens all that the caller's keys can, and therefore expires.
    """
    found = client.job(job).url_document()
    url = _base_url(found)
    key_id = ""
    problem = ""
    if key is None and not (found["public"] and all(client.job(each).url_document()["public"] for each in others)):
        scope, seconds = (None, _WIDE_KEY_SECONDS) if others else (found["name"], None)
        try:
            created = client.create_token("invoke", label, job=scope, lasts_seconds=seconds)
            key, key_id = created["token"], created["id"]
        except GpulayerError:
            command = "gpulayer token create --role invoke" + (f" --job {scope}" if scope else "")
            is_private = (gateway := client.job(job).status().get("gateway")) and gateway.get("private")
            problem = f"{KEY_RULE} from its owner{'' if is_private else ' or an admin'}: {command}"
    access = ModelAccess(url, key, key_id, problem, _authority_of(client, url))
    if key_id and found["base_url"]:
        _wait_or_revoke(client, access)
    return access


def access_to_own_models(client: Client, job: str, *, label: str) -> ModelAccess:
    """Create a key for every model that the caller serves, now or later. If that fails, try one for `job` only."""
    found = client.job(job).url_document()
    url = _base_url(found)
    authority = _authority_of(client, url)
    try:
        created = client.create_token("invoke", label, scope="own_models")
    except GpulayerError:
        return access_to(client, job, label=label)
    access = ModelAccess(url, created["token"], created["id"], authority=authority)
    if found["base_url"]:
        _wait_or_revoke(client, access)
    return access


def access_to_model(client: Client, base_url: str, model: str, *, label: str, key: str | None) -> ModelAccess:
    """Unless there is a `key`, create one that expires, for a model or a route that the caller may use."""
    authority = _authority_of(client, base_url)
    if key is not None:
        return ModelAccess(base_url, key, authority=authority)
    # A key's list of models takes only ASCII.
    models = [model] if model.isascii() else None
    created = client.create_token("invoke", label, models=models, lasts_seconds=_WIDE_KEY_SECONDS)
    access = ModelAccess(base_url, created["token"], created["id"], authority=authority)
    _wait_or_revoke(client, access)
    return access


def _wait_or_revoke(client: Client, access: ModelAccess) -> None:
    try:
        _wait_for_key(access)
    except KeyboardInterrupt:
        # Nobody has seen the key, and a repeated `serve` would take it for one that was printed.
        with suppress(GpulayerError):
            client.revoke_token(access.key_id)
        raise


def access_without_key(client: Client, job: str, problem: str) -> ModelAccess:
    url = _base_url(client.job(job).url_document())
    return ModelAccess(url, problem=problem, authority=_authority_of(client, url))


def _base_url(found: UrlJson) -> str:
    return found["base_url"] or found["url"].rstrip("/") + "/v1"


def way_to(access: ModelAccess) -> Outbound:
    """A node's own gateway is reached directly, as its API is. So is a plain one, whose key a proxy could read."""
    is_direct = bool(access.authority) or not access.base_url.startswith("https:")
    return outbound(access.base_url, {}, access.authority, is_direct=is_direct)


def _wait_for_key(access: ModelAccess) -> None:
    """Wait until the gateway accepts a new key, which reaches it shortly after the commit."""
    deadline = time.monotonic() + _KEY_SECONDS_MAX
    with (
        suppress(httpx.HTTPError),
        httpx.Client(
            headers={"Authorization": f"Bearer {access.key}"},
            timeout=_KEY_SECONDS_MAX,
            **way_to(access).httpx_options(),
        ) as gateway,
    ):
        while gateway.get(f"{access.base_url}/models").status_code == 401 and time.monotonic() < deadline:
            time.sleep(0.05)


def _authority_of(client: Client, url: str) -> str:
    parts = urlsplit(url)
    if parts.scheme != "https":
        return ""
    authority = client.ca_pem()
    with (
        suppress(OSError),
        socket.create_connection((parts.hostname, parts.port or 443), _HANDSHAKE_SECONDS_MAX) as plain,
    ):
        context = ssl.create_default_context(cadata=authority)
        context.check_hostname = False
        try:
            context.wrap_socket(plain, server_hostname=parts.hostname).close()  # a proxy may need the name
        except ssl.SSLCertVerificationError:
            return ""
        return authority
    # A server that only a proxy can reach is not a node.
    return "" if outbound(url, {}, authority).proxy else authority
