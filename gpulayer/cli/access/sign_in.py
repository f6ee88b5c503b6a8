"""Get a token through the cluster's identity provider, for `gpulayer login`.

The person opens a link in any browser, on any machine, and pastes the code that the cluster's page then shows. The code
works only together with a verifier that never leaves this process, except for the cluster.
"""

import re
import sys
from urllib.parse import parse_qs

from gpulayer.cli.browser import has_desktop, open_browser
from gpulayer.cli.render import note
from gpulayer.client.connecting.transport import Transport
from gpulayer.client.methods import people_calls
from gpulayer.model.errors import InvalidRequest, NotFound, PermissionDenied, Unreachable
from gpulayer.system import console

_LINE_BYTES_MAX = 16 * 1024


def has_single_sign_on(transport: Transport) -> bool:
    """If the node cannot tell, say why and return False, because a token may still work."""
    try:
        return transport.call(people_calls.sign_in_offer()).get("issuer") is not None
    except (Unreachable, PermissionDenied, NotFound) as error:
        if error.code == "wrong_authority":
            raise
        note(f"note: cannot get a sign-in link: {error.message}")
    return False


def sign_in(transport: Transport, origin: str, saved: str) -> str:
    """Return a new token, or one that the person pastes instead, or `saved` if they enter nothing."""
    started = transport.call(people_calls.start_sign_in(origin))
    if not re.fullmatch(r"https?://[!-~]+", started["url"]):
        raise InvalidRequest("the cluster has sent a malformed link", hint="check gpulayer cluster sign-in")
    # Not wrapped, so that it can be clicked or copied.
    print(f"Open this link in a browser on any machine, and sign in:\n\n{started['url']}\n", file=sys.stderr)
    if sys.stdin.isatty() and has_desktop():
        open_browser(started["url"])
    keeps = "; empty keeps the saved token" if saved else ""
    pasted = _read_hidden(f"Paste the code that the page shows, or a token (not shown{keeps}): ")
    if pasted.startswith(("gpl_", "gpj_")) or (saved and not pasted):
        return pasted or saved
    signed_in = transport.call(people_calls.finish_sign_in(started, _code_in(pasted, started["state"])))
    note(f"signed in as {signed_in['name']}, with the role {signed_in['role']}")
    return signed_in["token"]


def _code_in(pasted: str, state: str) -> str:
    """Also accept the address at which the browser has ended, in case it cannot reach the cluster."""
    if not pasted:
        hint = "paste the code, or give a token with --token-file FILE or GPULAYER_TOKEN"
        raise InvalidRequest("no code was entered", hint=hint)
    if not pasted.startswith(("http://", "https://")):
        if not re.fullmatch(r"[ -~]{1,8192}", pasted):
            raise InvalidRequest("that is not a code", hint="run gpulayer login again, and use the page's Copy button")
        return pasted
    query = {key: values[0] for key, values in parse_qs(pasted.partition("?")[2].partition("#")[0]).items()}
    if query.get("state") != state:
        raise InvalidRequest("that address belongs to another sign-in", hint="run gpulayer login again")
    if "code" not in query:
        reason = query.get("error_description") or query.get("error") or "the address has no code"
        raise PermissionDenied(f"the provider did not sign you in: {reason[:300]}", hint="run gpulayer login again")
    return query["code"]


def _read_hidden(prompt: str) -> str:
    """Read a line without echo."""
    if not console.is_terminal(0):
        print(prompt, file=sys.stderr, flush=True)
        return sys.stdin.buffer.readline(_LINE_BYTES_MAX).decode(errors="replace").strip()
    return console.read_hidden_line(prompt, _LINE_BYTES_MAX).strip()
