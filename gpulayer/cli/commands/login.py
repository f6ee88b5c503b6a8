"""gpulayer login and logout."""

import os
import re
import ssl
import sys
from contextlib import suppress
lazy from getpass import getpass

from msgspec.structs import replace

from gpulayer.cli.access.sign_in import has_single_sign_on, sign_in
from gpulayer.cli.help.declaration import Help
from gpulayer.cli.known_nodes import endpoints_of
from gpulayer.cli.options import Json
from gpulayer.cli.render import Row, note, print_json, print_table
from gpulayer.client.connecting import logins
from gpulayer.client.connecting.address import Secure, Trust, behind_proxy, https_url, parse_url
from gpulayer.client.connecting.logins import Login, as_logged_in, forget, read_logins, save
from gpulayer.client.connecting.pinning import fetch_ca, is_trusted_proxy
from gpulayer.client.connecting.transport import Transport
from gpulayer.client.methods import cluster_calls, people_calls
from gpulayer.files.text import TEXT_BYTES_MAX, decode_text, read_text
from gpulayer.model.errors import GpulayerError, InvalidRequest, NotFound, PermissionDenied, Unreachable
from gpulayer.model.locations import API_PORT
from gpulayer.model.nodes.address import split_host_port

_FINGERPRINT = re.compile(r"(?:sha256:)?([0-9a-f]{64})")


@Help(
    examples={
        "Sign in with a browser, or enter a token.": "gpulayer login https://10.0.0.5:7450",
        "Read the token from a file.": "gpulayer login https://10.0.0.5:7450 --token-file token.txt",
        "List the saved logins.": "gpulayer login --list",
    },
    arguments="[URL]",
)
def login(
    url: str | None = None,
    /,
    *,
    fingerprint: str | None = None,
    token_file: str | None = None,
    list: bool = False,
    json: Json = False,
) -> None:
    """Save a cluster's CA and a token, so that commands on this machine use that cluster.

    The token comes from --token-file or $GPULAYER_TOKEN. Otherwise you sign in with a browser on any machine, if the
    cluster has single sign-on, or enter a token. Without --fingerprint, you are asked to confirm the CA.

    Parameters
    ----------
    url
        The URL of any node or of a reverse proxy, such as https://10.0.0.5. Without a port, it tries 7450 and then 443.
    fingerprint
        The CA's sha256:… fingerprint, as `gpulayer cluster status` shows it on a node.
    token_file
        A file that holds the token, or - for stdin.
    list
        List the saved logins, without their tokens. Only this form uses --json.
    """
    if list:
        _list_logins(json)
        return
    if url is None:
        raise InvalidRequest(
            "no URL was given", hint="use gpulayer login https://HOST:7450; --list shows the saved logins"
        )
    address, trust = _find_server(url, fingerprint)
    token = _token(token_file, _known(address), trust, address)
    made = _tried(address, replace(trust, token=token))
    save(made, os.environ)
    note(f"logged in to cluster {made.cluster} at {address}; commands use it unless you run a local daemon")


@Help(examples={"Remove the login of a cluster.": "gpulayer logout https://10.0.0.5:7450"})
def logout(url: str, /) -> None:
    """Remove a saved login. The token stays valid until `gpulayer token revoke`.

    Parameters
    ----------
    url
        The URL of any known node, or the cluster's id.
    """
    known = read_logins(os.environ)
    found = [each for each in known if each.cluster == url]
    if not found:
        address = as_logged_in(url, _address(url), known)
        found = [each for each in known if address.endpoints[0] in each.endpoints]
    if not found:
        raise NotFound(f"you are not logged in to {url}", hint="gpulayer login --list shows the saved logins")
    for each in found:
        forget(each, os.environ)
        note(f"logged out of cluster {each.cluster}")


def _list_logins(json: bool) -> None:
    found = [
        {
            "cluster": each.cluster,
            "url": str(each.address),
            "urls": [https_url(host, port) for host, port in each.endpoints],
            "fingerprint": logins.fingerprint(each.ca_pem),
        }
        for each in read_logins(os.environ)
    ]
    if json:
        print_json(found)
        return
    rows = [Row((each["cluster"], each["url"], each["fingerprint"])) for each in found]
    print_table(("CLUSTER", "URL", "FINGERPRINT"), rows, is_whole_elsewhere=True)


def _address(url: str) -> Secure:
    if "://" in url:
        address = parse_url(url)
        if not isinstance(address, Secure):
            raise InvalidRequest(
                f"url: {url} needs no login",
                hint="it is on this host; set GPULAYER_URL to it, and GPULAYER_TOKEN for http",
            )
        return address
    return Secure((split_host_port(url, API_PORT, "url"),))


def _known(address: Secure) -> Login | None:
    return next((each for each in read_logins(os.environ) if address.endpoints[0] in each.endpoints), None)


def _find_server(url: str, fingerprint: str | None) -> tuple[Secure, Trust]:
    """Return the node at the URL, or else its host's reverse proxy, and how to verify that server."""
    node = _address(url)
    try:
        return node, _establish_trust(node, fingerprint, _known(node))
    except Unreachable as error:
        proxy = behind_proxy(url, node)
        # A node's outage must not replace its pinned CA with the system's.
        if proxy is None or (_known(node) and not _known(proxy)):
            raise
        try:
            return proxy, _establish_trust(proxy, fingerprint, _known(proxy))
        except GpulayerError as of_proxy:
            # The host may have an unrelated web server, so the error and its exit code stay those of the node.
            hint = error.hint if isinstance(of_proxy, Unreachable) else of_proxy.hint
            raise Unreachable(f"{error.message}, and {of_proxy.message}", hint=hint) from of_proxy


def _establish_trust(address: Secure, wanted: str | None, known: Login | None) -> Trust:
    """Return how to verify the server: a node by the cluster's CA, or a reverse proxy by the system's CAs."""
    expected = _checked_fingerprint(wanted) if wanted is not None else ""
    try:
        offered = fetch_ca(address)
    except PermissionDenied:
        # The system's CAs never override a fingerprint or a pinned CA.
        is_pinned = known is not None and known.proxy_url != str(address)
        if expected or is_pinned or not is_trusted_proxy(address):
            raise
        return Trust(cluster="", ca_pem="", proxy_url=str(address))
    return Trust(cluster="", ca_pem=_confirmed_ca(address, offered, expected, known))


def _confirmed_ca(address: Secure, offered: str, expected: str, known: Login | None) -> str:
    """Return the offered CA once a fingerprint, an earlier login or the user has confirmed it."""
    found = logins.fingerprint(offered)
    # The response is unverified, so trust only the bytes that the fingerprint covers.
    ca_pem = ssl.DER_cert_to_PEM_cert(ssl.PEM_cert_to_DER_cert(logins.certificates_in(offered)[0]))
    if expected:
        if expected != found:
            raise PermissionDenied(
                f"the CA at {address} is {found}, not {expected}",
                hint="check the URL; if it is the right cluster, the connection is being intercepted",
                code="wrong_authority",
            )
        return ca_pem
    if known is not None and found not in map(logins.fingerprint, logins.certificates_in(known.ca_pem)):
        raise PermissionDenied(
            f"the CA at {address} has changed: it was {logins.fingerprint(known.ca_pem)} and is {found}",
            hint=(
                "the connection may be intercepted; if the CA was replaced, add the --fingerprint that "
                f"gpulayer cluster status shows on a node; if the cluster was recreated, run "
                f"gpulayer logout {known.cluster} first"
            ),
            code="wrong_authority",
        )
    if known is None and not _user_confirms(address, found):
        raise PermissionDenied(
            f"the CA at {address} was not confirmed",
            hint="gpulayer cluster status on a node shows the right fingerprint",
        )
    return ca_pem


def _checked_fingerprint(text: str) -> str:
    match = _FINGERPRINT.fullmatch(text.strip().lower().replace("sha256:", "", 1).replace(":", ""))
    if match is None:
        raise InvalidRequest(
            f"fingerprint: {text!r:.100} is malformed", hint="use sha256: followed by 64 hexadecimal digits"
        )
    return f"sha256:{match[1]}"


def _user_confirms(address: Secure, found: str) -> bool:
    if not (sys.stdin.isatty() and sys.stderr.isatty()):
        raise InvalidRequest(
            f"cannot confirm the CA {found} without a terminal",
            hint=f"compare it with gpulayer cluster status on a node, then add --fingerprint {found}",
        )
    print(f"The CA at {address} is\n  {found}\nDoes gpulayer cluster status on a node show the same?", file=sys.stderr)
    print("Type yes to continue: ", end="", file=sys.stderr, flush=True)
    return sys.stdin.readline().strip().lower() in ("yes", "y")


def _saved_token(known: Login | None, trust: Trust) -> str:
    """Return the earlier login's token, which goes only to the proxy or the CA with which it was saved."""
    if known is None:
        return ""
    if trust.proxy_url:
        is_same = trust.proxy_url == known.proxy_url
    else:
        is_same = trust.ca_pem.strip() in logins.certificates_in(known.ca_pem)
    return known.token if is_same else ""


def _token(path: str | None, known: Login | None, trust: Trust, address: Secure) -> str:
    if path is not None:
        return _token_in(path)
    if os.environ.get("GPULAYER_TOKEN"):
        return os.environ["GPULAYER_TOKEN"].strip()
    saved = _saved_token(known, trust)
    anonymous = _transport(address, trust)
    if has_single_sign_on(anonymous):
        # A script that only renews the saved CA must not wait for a code.
        if saved and not sys.stdin.isatty() and _is_valid(address, replace(trust, token=saved)):
            return saved
        return sign_in(anonymous, https_url(*address.endpoints[0]), saved)
    if sys.stdin.isatty():
        return (
            getpass("Token (not shown; empty keeps the saved one): " if saved else "Token (not shown): ").strip()
            or saved
        )
    if saved:
        return saved
    raise InvalidRequest(
        "a token is needed", hint="use --token-file FILE or GPULAYER_TOKEN; gpulayer token create on a node issues one"
    )


def _transport(address: Secure, trust: Trust) -> Transport:
    return Transport(Secure(address.endpoints, (trust,)), None)


def _is_valid(address: Secure, trust: Trust) -> bool:
    transport = _transport(address, trust)
    try:
        transport.call(cluster_calls.whoami(transport))
    except PermissionDenied:
        return False
    return True


def _token_in(path: str) -> str:
    if path == "-":
        text = decode_text(sys.stdin.buffer.readline(TEXT_BYTES_MAX), "token-file: standard input")
    else:
        text = read_text(path, "token-file")
    return text.strip().partition("\n")[0].strip()


def _tried(address: Secure, trust: Trust) -> Login:
    """Verify the node's certificate and the token with a request, and return the login to save."""
    if not trust.token:
        raise InvalidRequest("the token is empty", hint="gpulayer token create on a node issues one")
    if trust.token.startswith("gpj_"):
        hint = "gpulayer token create --role user --user NAME on a node issues one"
        raise InvalidRequest("this is a join token, not an API token", hint=hint)
    transport = _transport(address, trust)
    cluster, nodes = _cluster_and_nodes(transport)
    if not isinstance(cluster, str):
        raise GpulayerError(f"the server at {address} is not a gpulayer daemon", hint="check the URL")
    endpoints = dict.fromkeys((*address.endpoints, *nodes))
    ca_pem = transport.call(cluster_calls.ca_pem(transport))  # includes the next CA, if it is being replaced
    return Login(
        cluster=cluster, endpoints=tuple(endpoints), ca_pem=ca_pem, token=trust.token, proxy_url=trust.proxy_url
    )


def _cluster_and_nodes(transport: Transport) -> tuple[object, list[tuple[str, int]]]:
    """Return the cluster's id and the nodes' addresses. The role consumer may not see the nodes."""
    try:
        cluster = transport.call(cluster_calls.status(transport)).get("cluster_id")
    except PermissionDenied as denied:
        with suppress(PermissionDenied, NotFound):
            if transport.call(cluster_calls.whoami(transport))["role"] == "consumer":
                return transport.call(people_calls.sign_in_offer())["cluster_id"], []
        raise denied from None
    return cluster, endpoints_of(transport.call(cluster_calls.nodes(transport)))
