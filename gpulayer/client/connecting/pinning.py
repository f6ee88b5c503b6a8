"""Fetch a cluster's CA certificate from a node that is not trusted yet.

Nothing secret is sent. The caller must verify the certificate against a fingerprint from another source.
"""

import http.client
import socket
import ssl
from contextlib import closing

from gpulayer.client.connecting.address import Secure
from gpulayer.client.connecting.connection_routes import node_context
from gpulayer.client.connecting.http_common import CONNECT_SECONDS_MAX, error_in, host_header, not_connected
from gpulayer.model.errors import GpulayerError, InvalidRequest, PermissionDenied, Unreachable

PATH = "/v1/ca"
CA_BYTES_MAX = 64 * 1024
_NODE_HINT = "use a node's own address and API port, such as https://10.0.0.5:7450; its daemon must run with --bind"
_PROXY_HINT = (
    "use a node's own address, whose daemon runs with --bind; a proxy needs a certificate that this machine trusts "
    "($SSL_CERT_FILE), no --fingerprint, and a logout if its address was a node's"
)
# OpenSSL's X509_V_ERR_CERT_NOT_YET_VALID and X509_V_ERR_CERT_HAS_EXPIRED.
_WRONG_TIME_CODES = (9, 10)


def fetch_ca(address: Secure) -> str:
    """Return the certificate as PEM. Raises Unreachable, or another GpulayerError if the server is not a node."""
    try:
        offered = _download(address)
        _check_issuer(address, offered)
    except ssl.SSLError as error:
        why = f"the TLS handshake failed ({error.reason or error})"
        raise Unreachable(_not_a_node(address, why), hint=_NODE_HINT) from error
    except OSError as error:
        raise not_connected(address, error) from error
    except http.client.HTTPException as error:
        raise GpulayerError(_not_a_node(address, f"{error!r:.80}"), hint=_NODE_HINT) from error
    return offered


def is_trusted_proxy(address: Secure) -> bool:
    """Return whether the system's CAs vouch for the address's host name."""
    try:
        _handshake(address, ssl.create_default_context()).close()
    except OSError:
        return False
    return True


def _download(address: Secure) -> str:
    context = node_context()
    context.verify_mode = ssl.CERT_NONE
    # The server may be anything. Unlike HttpConnection, http.client accepts sloppy HTTP, and its error quotes the
    # greeting of another protocol.
    with closing(http.client.HTTPConnection("localhost", timeout=CONNECT_SECONDS_MAX)) as connection:
        connection.sock = _handshake(address, context)
        connection.request("GET", PATH, headers={"Host": host_header(address)})
        response = connection.getresponse()
        content = response.read(CA_BYTES_MAX)
    if response.status >= 400:
        error = error_in(content, response.status, response.getheader("gpulayer-version", ""))
        # A node asks for no token here, but a gateway does.
        if response.status == 401 or "json" not in response.getheader("Content-Type", ""):
            error.message = _not_a_node(address, f"it responds with status {response.status}")
            error.hint = _NODE_HINT
        raise error
    return content.decode("ascii", errors="replace")


def _check_issuer(address: Secure, offered: str) -> None:
    """Detect a proxy, which passes on the cluster's CA but has a certificate of its own. This establishes no trust."""
    context = node_context()
    try:
        context.load_verify_locations(cadata=offered)
    except (ssl.SSLError, ValueError, TypeError) as error:  # TypeError: not ASCII
        raise InvalidRequest(_not_a_node(address, f"{PATH} is not a PEM certificate"), hint=_NODE_HINT) from error
    try:
        _handshake(address, context).close()
    except ssl.SSLCertVerificationError as error:
        if error.verify_code in _WRONG_TIME_CODES:
            message = f"cannot verify the node at {address}: {error.verify_message}"
            hint = "check the clocks of this machine and of the node, or use another node"
        else:
            message = _not_a_node(address, "its certificate is not from the cluster's CA")
            hint = _PROXY_HINT
        raise PermissionDenied(message, hint=hint, code="wrong_authority") from error


def _handshake(address: Secure, context: ssl.SSLContext) -> ssl.SSLSocket:
    with socket.create_connection(address.endpoints[0], timeout=CONNECT_SECONDS_MAX) as connected:
        return context.wrap_socket(connected, server_hostname=address.endpoints[0][0])


def _not_a_node(address: Secure, why: str) -> str:
    return f"{address} is not a node, but probably a proxy or another server: {why}"
