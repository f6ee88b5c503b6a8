"""Find the daemon to talk to, from the caller's arguments, the environment, the local socket and saved logins."""

import os
import sys
from collections.abc import Mapping

from msgspec.structs import replace

from gpulayer.client.connecting.address import Address, Secure, Trust, UnixSocket, not_logged_in, parse_url
from gpulayer.model.errors import InvalidRequest, Unreachable
from gpulayer.model.locations import API_PORT, SOCKET_NAME, USER_SOCKET, default_data_dir
from gpulayer.system.host import needs_linux, no_cluster
lazy from gpulayer.client.connecting.logins import as_logged_in, read_logins
lazy from gpulayer.files.text import read_text


def find_address(url: str | None, data_dir: str | os.PathLike[str] | None, environ: Mapping[str, str]) -> Address:
    """Return the daemon's address.

    Arguments take precedence over the environment, and a URL over a data directory. The fallbacks are this user's local
    socket, the only saved login, and the system daemon's socket for users. Raises InvalidRequest for an invalid or
    insecure URL, and PermissionDenied for an https URL without a login. Inside a job, the last fallback is the job's
    own socket; without one, raises Unreachable.
    """
    if data_dir is not None and not isinstance(data_dir, str | os.PathLike):
        raise InvalidRequest(
            f"data_dir: {data_dir!r:.80} is not a path", hint='use a path such as data_dir="/var/lib/gpulayer"'
        )
    if url:
        return _trusted(url, "url", environ)
    if not data_dir and environ.get("GPULAYER_URL"):
        return _trusted(environ["GPULAYER_URL"], "$GPULAYER_URL", environ)
    if sys.platform != "linux":
        if data_dir:
            raise needs_linux("a data directory")
        if (login := _only_login(environ)) is None:
            raise no_cluster()
        return login
    directory = data_dir or default_data_dir(environ, os.getuid())
    found = UnixSocket(os.path.join(os.path.abspath(os.path.expanduser(directory)), SOCKET_NAME))
    if data_dir or not _is_absent(found.path):
        return found
    if not environ.get("GPULAYER_DATA_DIR"):
        other = _only_login(environ) or (UnixSocket(USER_SOCKET) if os.access(USER_SOCKET, os.W_OK) else None)
        if other is not None:
            return other
    # A daemon that is restarting has a lock file, but no socket.
    if environ.get("GPULAYER_JOB_ID") and _is_absent(os.path.join(os.path.dirname(found.path), "lock")):
        if environ.get("GPULAYER_JOB_SOCKET") and not environ.get("GPULAYER_DATA_DIR"):
            return UnixSocket(environ["GPULAYER_JOB_SOCKET"])
        raise no_cluster_in_job()
    return found


def no_cluster_in_job() -> Unreachable:
    """The job's own daemon is not an option: on its socket, the caller would not be the job's owner."""
    return Unreachable(
        "this program runs inside a job, and a job has no access to its cluster unless it is given a URL and a token",
        hint="to let it submit batch jobs, give the outer job --slurm; for more, "
        "store a token with `gpulayer secret set CLUSTER_TOKEN`, submit the outer job with "
        f"--secret CLUSTER_TOKEN, and in its shell run `export GPULAYER_URL=http://127.0.0.1:{API_PORT} "
        "GPULAYER_TOKEN=$CLUSTER_TOKEN`; docs/reference/executor.md also covers https",
    )


def _is_absent(path: str) -> bool:
    try:
        os.stat(path)
    except FileNotFoundError, NotADirectoryError:
        return True
    except OSError:
        pass  # connecting will report the permission problem
    return False


def _only_login(environ: Mapping[str, str]) -> Address | None:
    logins = read_logins(environ)
    if len(logins) > 1:
        raise InvalidRequest(
            f"no daemon runs here, and you are logged in to {len(logins)} clusters",
            hint="choose one: " + " or ".join(f"--url {login.address}" for login in logins[:5]),
        )
    return logins[0].address if logins else None


def _trusted(url: str, what: str, environ: Mapping[str, str]) -> Address:
    """Parse a URL and attach the CAs to trust. A cluster id stands for all known nodes of that cluster."""
    if isinstance(url, str) and "://" not in url:
        named = next((login for login in read_logins(environ) if login.cluster == url), None)
        if named is not None:
            return named.address
    address = parse_url(url, what)
    if not isinstance(address, Secure):
        return address
    if environ.get("GPULAYER_CA_FILE"):
        return replace(address, trusts=(Trust(cluster="", ca_pem=_ca_in(environ["GPULAYER_CA_FILE"])),))
    logins = read_logins(environ)
    address = as_logged_in(url, address, logins)
    # For an unknown node, try every login: its certificate shows which cluster it belongs to.
    known = [login for login in logins if address.endpoints[0] in login.endpoints] or logins
    if not known:
        raise not_logged_in(address)
    return replace(address, trusts=tuple(login.trust for login in known))


def _ca_in(path: str) -> str:
    # Comments in a bundle may have accents, but the ssl module accepts only ASCII.
    return read_text(path, "$GPULAYER_CA_FILE").encode("ascii", "replace").decode()
