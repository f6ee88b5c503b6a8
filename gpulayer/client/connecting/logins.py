"""Store what `gpulayer login` learns about a cluster: its CA, a token and its nodes' addresses.

Each cluster has one owner-only file in $XDG_CONFIG_HOME/gpulayer/logins. Keep the imports light: on a laptop, every
command reads these files.
"""

import hashlib
import json
import os
import re
import ssl
from collections.abc import Mapping, Sequence
from typing import ClassVar
lazy from pathlib import Path

from gpulayer.client.connecting.address import Secure, Trust, behind_proxy
from gpulayer.model.errors import InvalidRequest, PermissionDenied, StorageFailed
from gpulayer.model.redaction import WithSecrets
from gpulayer.system.files import O_NOFOLLOW, is_private
from gpulayer.system.host import home
lazy from gpulayer.files.atomic import NewFile

LOGIN_BYTES_MAX = 256 * 1024
URLS_MAX = 64


class Login(WithSecrets, frozen=True, kw_only=True):
    secrets: ClassVar = ("ca_pem", "token")

    cluster: str
    """The cluster id."""
    endpoints: tuple[tuple[str, int], ...]
    """The API addresses of its nodes, starting with the one that was used to log in."""
    ca_pem: str
    token: str
    proxy_url: str = ""
    """The address of the login, if that is a reverse proxy."""

    @property
    def trust(self) -> Trust:
        return Trust(cluster=self.cluster, ca_pem=self.ca_pem, token=self.token, proxy_url=self.proxy_url)

    @property
    def address(self) -> Secure:
        return Secure(self.endpoints, (self.trust,))


def certificates_in(ca_pem: str) -> list[str]:
    """Split a PEM text. A cluster has two CAs while one replaces the other."""
    return re.findall(r"-----BEGIN CERTIFICATE-----[^-]*-----END CERTIFICATE-----", ca_pem) or [ca_pem]


def fingerprint(ca_pem: str) -> str:
    """Return the first certificate's `sha256:…` fingerprint, as in join tokens. Raises InvalidRequest."""
    try:
        return "sha256:" + hashlib.sha256(ssl.PEM_cert_to_DER_cert(certificates_in(ca_pem)[0])).hexdigest()
    except ValueError as error:
        raise InvalidRequest(
            f"not a PEM certificate: {error}", hint="a certificate starts with -----BEGIN CERTIFICATE"
        ) from error


def logins_directory(environ: Mapping[str, str]) -> str:
    config = environ.get("XDG_CONFIG_HOME") or os.path.join(home(environ), ".config")
    return os.path.join(config, "gpulayer", "logins")


def read_logins(environ: Mapping[str, str]) -> list[Login]:
    """Return all logins, sorted by cluster. Raises PermissionDenied if others can access one of the files."""
    directory = logins_directory(environ)
    try:
        names = sorted(name for name in os.listdir(directory) if name.endswith(".json"))
    except FileNotFoundError, NotADirectoryError:
        return []
    except OSError as error:
        raise StorageFailed(
            f"cannot read {directory}: {error.strerror}", hint="check $HOME and $XDG_CONFIG_HOME"
        ) from error
    return [_read(os.path.join(directory, name)) for name in names]


def _read(path: str) -> Login:
    try:
        # Do not follow a symlink that another user may have planted.
        descriptor = os.open(path, os.O_RDONLY | O_NOFOLLOW)
        with open(descriptor, "rb") as file:
            found = os.fstat(descriptor)
            content = file.read(LOGIN_BYTES_MAX)
    except OSError as error:
        raise StorageFailed(f"cannot read {path}: {error.strerror}", hint="log in again: gpulayer login URL") from error
    if not is_private(found):
        raise PermissionDenied(f"{path} holds a token, but other users can access it", hint=f"chmod 600 {path}")
    try:
        document = json.loads(content)
        return Login(
            cluster=str(document["cluster"]),
            endpoints=tuple((str(host), int(port)) for host, port in document["endpoints"]) or _nothing(),
            ca_pem=str(document["ca_pem"]),
            token=str(document["token"]),
            proxy_url=str(document.get("proxy_url", "")),
        )
    except (LookupError, TypeError, ValueError) as error:
        raise StorageFailed(f"{path} is damaged: {error!r:.80}", hint="remove it, and log in again") from error


def _nothing() -> tuple[tuple[str, int], ...]:
    raise ValueError("it lists no node")


def save(login: Login, environ: Mapping[str, str]) -> str:
    """Replace the cluster's login atomically and return its path. The file is never readable by others."""
    directory = logins_directory(environ)
    path = _path_of(login.cluster, environ)
    document = {
        "cluster": login.cluster,
        "endpoints": login.endpoints[:URLS_MAX],
        "ca_pem": login.ca_pem,
        "token": login.token,
        "proxy_url": login.proxy_url,
    }
    try:
        os.makedirs(os.path.dirname(directory), exist_ok=True)
        os.makedirs(directory, mode=0o700, exist_ok=True)
        with NewFile(Path(path)) as new:
            new.file.write(json.dumps(document, indent=1).encode())
            new.commit(replaces=True)
    except OSError as error:
        raise StorageFailed(
            f"cannot write {path}: {error.strerror}", hint="check the free disk space, $HOME and $XDG_CONFIG_HOME"
        ) from error
    return path


def forget(login: Login, environ: Mapping[str, str]) -> None:
    path = _path_of(login.cluster, environ)
    try:
        os.unlink(path)
    except FileNotFoundError:
        pass
    except OSError as error:
        raise StorageFailed(f"cannot remove {path}: {error.strerror}") from error


def _path_of(cluster: str, environ: Mapping[str, str]) -> str:
    # The id comes from a server and becomes a file name.
    if (
        not cluster
        or len(cluster) > 100
        or not all(letter.isascii() and (letter.isalnum() or letter in "-_") for letter in cluster)
    ):
        raise InvalidRequest(
            f"{cluster!r:.120} is not a cluster id", hint="check that the URL is that of a gpulayer daemon"
        )
    return os.path.join(logins_directory(environ), f"{cluster}.json")


def as_logged_in(url: str, address: Secure, logins: Sequence[Login]) -> Secure:
    """Return `address`, unless the URL has no port and a login was made at that host's reverse proxy."""
    known = {endpoint for login in logins for endpoint in login.endpoints}
    proxy = behind_proxy(url, address)
    if proxy is None or address.endpoints[0] in known:
        return address
    return proxy if proxy.endpoints[0] in known else address
