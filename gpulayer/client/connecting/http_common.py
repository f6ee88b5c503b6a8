"""The parts of a request that both transports share: headers, limits and errors. This module sends nothing."""

import errno
import json
import os
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from gpulayer import __version__
from gpulayer.client.connecting.address import Address, Loopback, Secure, UnixSocket
from gpulayer.model.access.headers import REQUIRED, TOKEN_HEADER
from gpulayer.model.errors import GpulayerError, InvalidRequest, PermissionDenied, Unreachable
from gpulayer.model.locations import API_PORT, HAD_OPTIONS_NAME, OWN_LOG_NAME, PEER_PORT, SOCKET_NAME
from gpulayer.system.host import IS_LINUX, reason_of
lazy from gpulayer.client.connecting.logins import read_logins
lazy from gpulayer.client.connecting.system_daemon import no_access
lazy from gpulayer.wire.api.errors import error_from_json

CONNECT_SECONDS_MAX = 5.0
# A write commits within milliseconds. Half a minute allows for a stalled disk.
RESPONSE_SECONDS_MAX = 30.0
# How often a request is repeated while the daemon lists a repository. That covers more than three hours.
LISTING_REPEATS_MAX = 500
# Callers of a readiness probe prefer a quick no to a long wait.
READY_SECONDS_MAX = 5.0
# The status of a job with 10,000 replicas has about 10 MB.
RESPONSE_BYTES_MAX = 64 * 2**20
# sun_path holds 108 bytes including the terminating NUL (unix(7)).
_SOCKET_PATH_BYTES_MAX = 107


class NoResponse(Unreachable):
    """The daemon accepted the connection but did not respond, so the request may or may not have taken effect."""


class VariableToken(str):
    """A token from $GPULAYER_TOKEN. It may be meant for another cluster, so a unix socket does not insist on it."""

    __slots__ = ()


def given_or_variable(token: str | None) -> str:
    return token or VariableToken(os.environ.get("GPULAYER_TOKEN", ""))


def request_headers(address: Address, token: str | None) -> dict[str, str]:
    """Return the headers for every request to this address."""
    headers = {"Accept": "application/json", "Host": host_header(address)}
    if not token:
        return headers
    if isinstance(address, UnixSocket):
        if not isinstance(token, VariableToken):
            headers[TOKEN_HEADER] = REQUIRED
        elif not _is_one_word(token.strip()):
            token = "malformed"  # which gets the same warning as any other that the daemon does not know
    return headers | {"Authorization": f"Bearer {_checked_token(token)}"}


def host_header(address: Address) -> str:
    return "localhost" if isinstance(address, UnixSocket) else str(address).partition("://")[2]


def encoded(body: object) -> bytes:
    return json.dumps(body, separators=(",", ":")).encode()


def document_in(content: bytes, address: Address) -> Any:
    """Parse a response body. Returns None if it is empty."""
    if not content:
        return None
    try:
        return json.loads(content)
    except ValueError as error:
        raise _no_daemon(address, repr(content[:40])) from error


@contextmanager
def expecting_api_response(address: Address) -> Iterator[None]:
    """Report JSON of an unexpected shape as a response from something other than gpulayer."""
    try:
        yield
    except (LookupError, TypeError, ValueError, AttributeError) as error:
        refusal = _no_daemon(address, f"{error!r:.80}")
        refusal.hint = "check --url, and that the daemon is at most one release older than this client"
        raise refusal from error


def _no_daemon(address: Address, why: str) -> GpulayerError:
    return GpulayerError(f"the server at {address} is not a gpulayer daemon ({why})", hint="check --url")


def error_in(content: bytes, status: int, daemon_version: str) -> GpulayerError:
    """Return the error in a response with a status of 400 or more. `daemon_version` is its Gpulayer-Version header."""
    try:
        document = json.loads(content)
    except ValueError:
        document = None
    error = error_from_json(document, status)
    if status in (502, 504) and document is None:  # a proxy has lost its node, perhaps after sending the request
        return NoResponse(error.message, hint=error.hint)
    if status == 401 and error.field != "token":
        # The daemon's hint is about HTTP headers, which users of this client do not write.
        error.hint = (
            "pass --token, set GPULAYER_TOKEN, or run gpulayer login URL again; gpulayer token create on a "
            "cluster host issues a token"
        )
    # That is how a daemon refuses a path, a key or a choice that it does not know yet.
    may_be_unknown = status in (400, 405) or error.message.startswith("no such path")
    if may_be_unknown and (advice := older_daemon_hint(daemon_version)):
        error.hint = f"{error.hint}; {advice}" if error.hint else advice
    return error


def older_daemon_hint(daemon_version: str) -> str:
    """Return a hint with both versions if the daemon is older than this client, or else an empty string."""
    if () < _numbers(daemon_version) < _numbers(__version__):
        return f"the daemon runs gpulayer {daemon_version} and this client {__version__}, so it may need an upgrade"
    return ""


def _numbers(version: str) -> tuple[int, ...]:
    return tuple(int(number) for number in re.findall(r"[0-9]{1,9}", version)[:3])


def no_response(address: Address, *, in_time: bool) -> NoResponse:
    """Return the error for a missing response. `in_time` means that the connection closed before the timeout."""
    what = "closed the connection before it responded" if in_time else "did not respond in time"
    return NoResponse(f"the daemon at {address} {what}", hint="see its log; gpulayer status shows whether it is back")


def not_connected(address: Address, error: OSError) -> GpulayerError:
    """Return the error for a failed connection, over which nothing was sent."""
    # A socket's mode is reported as EACCES, and a filter of system calls answers with EPERM.
    if error.errno == errno.EPERM or (isinstance(error, PermissionError) and not isinstance(address, UnixSocket)):
        return _forbidden_connection(address)
    if isinstance(error, PermissionError):
        return PermissionDenied(
            f"the daemon's socket {address} belongs to another user",
            hint="run this as that user (sudo), or use --url http://127.0.0.1:7450 with --token",
        )
    if isinstance(address, UnixSocket) and (refusal := no_access(address.path)):
        refusal.hint += login_hint()
        return refusal
    return Unreachable(f"no daemon responds at {address} ({reason_of(error)})", hint=start_hint(address))


def _forbidden_connection(address: Address) -> PermissionDenied:
    if os.environ.get("CODEX_SANDBOX_NETWORK_DISABLED"):
        rule = 'prefix_rule(pattern=["gpulayer"], decision="allow")'
        return PermissionDenied(
            f"Codex's sandbox forbids the connection to the daemon at {address}",
            hint="ask the user to approve this command outside the sandbox; to allow all of gpulayer's commands, "
            f"the user adds {rule} to ~/.codex/rules/default.rules, and restarts Codex",
        )
    return PermissionDenied(
        f"a sandbox or a firewall on this machine forbids the connection to the daemon at {address}",
        hint="if this is a coding agent's sandbox, its user must allow gpulayer to run outside it",
    )


def start_hint(address: Address) -> str:
    """Return the hint for an address at which no daemon responds."""
    match address:
        case UnixSocket() | Loopback() if not IS_LINUX:
            return f"check the tunnel that leads to the daemon, or run gpulayer login https://HOST:{API_PORT}"
        case UnixSocket(path=path) if os.path.basename(path) == SOCKET_NAME:
            directory = os.path.dirname(path)
            is_default = directory in ("/var/lib/gpulayer", os.path.expanduser("~/.local/state/gpulayer"))
            command = "gpulayer up" if is_default else f"gpulayer up --data-dir {directory}"
            login = "; for a remote cluster: gpulayer login https://HOST:7450" if is_default else ""
            elsewhere = login_hint() or login
            is_from_run = os.path.exists(os.path.join(directory, OWN_LOG_NAME))
            if is_from_run and not os.path.exists(os.path.join(directory, HAD_OPTIONS_NAME)):
                restart = command.replace("gpulayer up", "gpulayer up --restart", 1)
                return f"start it again with `{restart}`, or with any gpulayer run{elsewhere}"
            if os.path.exists(os.path.join(directory, "node.json")):
                # A daemon has run here. It does not remember options such as --bind, its ports or --config.
                return f"start it as before: {command} with the same options, or its systemd unit{elsewhere}"
            return f"start it with: {command} (it responds after about a second){elsewhere}"
        case Secure(endpoints=((_, port), *_)) if port == PEER_PORT:
            return f"{port} is the peer port; commands and `gpulayer login` use the API port, {API_PORT}"
        case Secure():
            return "check that a daemon runs there with --bind, and that this host can reach its port"
        case Loopback(port=port) if port != API_PORT:
            return f"check the port in the URL: a daemon listens on {API_PORT} unless --api-port sets another"
        case _:
            return "start it with: gpulayer up"


def login_hint() -> str:
    """Return an addition to a hint that names the user's saved logins, or an empty string."""
    try:
        clusters = [login.cluster for login in read_logins(os.environ)]
    except GpulayerError:
        return ""  # the error is reported when that login is used
    return "; to use a saved login: " + " or ".join(f"--url {id}" for id in clusters[:5]) if clusters else ""


@contextmanager
def connectable(path: str) -> Iterator[str]:
    """Yield a name for the socket that fits into sun_path. It is valid within the block."""
    if sys.platform != "linux" or len(os.fsencode(path)) <= _SOCKET_PATH_BYTES_MAX:
        yield path
        return
    # A path through the open directory is always short enough.
    directory = os.open(os.path.dirname(path), os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        yield f"/proc/self/fd/{directory}/{os.path.basename(path)}"
    finally:
        os.close(directory)


def _is_one_word(text: str) -> bool:
    return bool(text) and text.isascii() and text.isprintable() and " " not in text


def _checked_token(token: str) -> str:
    cleaned = token.strip() if isinstance(token, str) else ""
    if not _is_one_word(cleaned):
        raise InvalidRequest("token: it is malformed", hint="a token is one word that starts with gpl_", field="token")
    return cleaned
