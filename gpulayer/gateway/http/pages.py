"""The HTML pages that the gateway shows a browser: its sign-in, and its refusals. No I/O.

They look like the web UI, but load nothing, because every other path at their origin may belong to a service. Each
page has a heading and one sentence that says what a click does. browsers.py decides which page a request gets.

The gateway does not know who the visitor is. A page therefore names the owner, and never says "your notebook".
"""

from base64 import b64encode
from hashlib import sha256
from html import escape

from gpulayer.gateway.http.replies import RETRY_AFTER_SECONDS, SANDBOX_QUERY, SIGN_IN_PATH, Refusal, Reply
from gpulayer.model.serving.gateway import ExposedService

# The colours and the logo are those of ui/style.css and ui/icon.svg.
_STYLE = """
:root { color-scheme: light dark; --muted: light-dark(#596378, #98a2b6); --link: light-dark(#2456d6, #86a9ff) }
* { box-sizing: border-box; margin: 0 }
body { padding: 12vh 12px; font: 14px/1.45 system-ui, sans-serif; overflow-wrap: anywhere;
  background: light-dark(#f4f5f8, #0f1218); color: light-dark(#1a2030, #e4e8f0) }
main { max-width: 440px; margin: auto; padding: 24px; border-radius: 10px;
  border: 1px solid light-dark(#dde1e9, #2b3240); background: light-dark(#fff, #181c25) }
main, form, section { display: grid; gap: 16px }
header { display: flex; align-items: center; gap: 8px; font-size: 17px; font-weight: 700 }
h1 { font-size: 22px; line-height: 1.25 }
a { color: var(--link) }
code { font: 12.5px ui-monospace, Menlo, Consolas, monospace }
label { display: grid; gap: 4px; color: var(--muted) }
input, button, .button { min-width: 0; padding: 6px 12px; border: 1px solid light-dark(#a9b1c0, #566074);
  border-radius: 6px; background: none; color: light-dark(#1a2030, #e4e8f0); font: inherit }
button, .button { text-align: center; text-decoration: none; cursor: pointer }
.primary { border-color: #2c5fe0; background: #2c5fe0; color: #fff }
:focus-visible { outline: 2px solid var(--link); outline-offset: 2px }
details, small { font-size: inherit; color: var(--muted) }
details p { margin-top: 8px }
summary { width: fit-content; cursor: pointer }
[role=alert] { padding: 9px 14px; border-left: 3px solid light-dark(#bd2130, #ff858d); border-radius: 6px;
  background: light-dark(#f8e7e8, #312830) }
body:not(.has-key) .with-key, .has-key .without-key { display: none }
"""
_LOGO = """<svg width="22" height="22" viewBox="0 0 32 32" aria-hidden="true">
<rect x="2" y="2" width="13" height="13" rx="3" fill="#3b6ef5"/>
<rect x="17" y="2" width="13" height="13" rx="3" fill="#14a38b"/>
<rect x="2" y="17" width="13" height="13" rx="3" fill="#9b5de5"/>
<rect x="18" y="18" width="11" height="11" rx="2" fill="none" stroke="#8a94a6" stroke-width="2"/></svg>"""
# The web UI passes a key in the URL's fragment, which a browser sends to no server. What follows an & is for the
# service's own page, such as a notebook's token: the redirect after the sign-in keeps the form's fragment.
_SIGN_IN_SCRIPT = """
const form = document.forms[0];
const key = location.hash.match(/^#(gpl_[\\w-]+)(?:&(\\w+))?$/);
if (key) {
  history.replaceState(null, "", location.pathname + location.search);
  document.body.className = "has-key";
  form.key.value = key[1];
  form.append(Object.assign(document.createElement("input"), { type: "hidden", name: "is_link", value: "1" }));
  if (key[2]) form.action += "#" + key[2];
  if (form.dataset.submit === "auto") form.submit();
}
"""
# With a Refresh header, a browser may only scroll to the URL's fragment.
_RELOAD_SCRIPT = f"setTimeout(() => location.reload(), {RETRY_AFTER_SECONDS * 1000});"
_POLICY = b"default-src 'none'; style-src 'unsafe-inline'; form-action 'self'; frame-ancestors 'none'"
_KEY_FIELD = """<label>{label} <input type="password" name="key" required {focus}></label>
<button class="{style}">Sign in</button>"""
_ONE_OWNER = "To open somebody else's notebook or service at this address afterwards, use a private window."
_DOMAIN_ADVICE = "To lift this limit, an administrator sets <code>gateway.domain</code>."


def sign_in_page(
    service: ExposedService, target: bytes, ui_url: str, *, is_shared: bool, has_failed: bool = False
) -> Reply:
    """Return a form that stores a key in a cookie and then opens `target`.

    At an origin that `is_shared` by several owners, a sign-in gives this owner the origin, so a link alone must not
    submit the form. `has_failed` means that the visitor has just sent a wrong key.
    """
    kind = _kind(service)
    ownership = _ownership(service) if is_shared or service.is_notebook else "This service needs a key"
    effect = f"{ownership}, and the button signs this browser in to it"
    limit = f"<p><small>{_ONE_OWNER}</small></p>" if is_shared else ""

    # A link with a key shows only the parts with-key. Any other visit shows those without-key.
    if service.is_notebook:
        problem = "This link or key does not work. It may have expired, or been revoked."
        advice = f"<p>{ownership}. If it is yours, open it from gpulayer's web UI, which signs you in.</p>"
        # A notebook's owner has no key at hand, so the key is the second choice.
        key_field = _KEY_FIELD.format(label="Or enter a key", focus="", style="")
        without_key = advice + _ui_button(ui_url) + key_field + limit
    else:
        problem = "That key is unknown, expired, revoked or for another service."
        command = f"gpulayer token create --role invoke --job {escape(service.name)}"
        without_key = f"<p>{effect}.</p>{limit}" + _KEY_FIELD.format(label="Key", focus="autofocus", style="primary")
        without_key += _folded("How to get a key", f"Its owner or an administrator runs <code>{command}</code>.")

    alert = f'<p role="alert">{problem}</p>' if has_failed else ""
    content = f"""{alert}{_form_start(target, submit="click" if is_shared or has_failed else "auto")}
<section class="without-key">{without_key}</section>
<section class="with-key"><p>{effect}.</p><button class="primary">Open {kind}</button>{limit}</section></form>"""
    return _page(401, f"Open {_title(service)}", content, _SIGN_IN_SCRIPT, b"WWW-Authenticate: Bearer\r\n")


def public_page(service: ExposedService, target: bytes) -> Reply:
    """Return a form that opens a public service without a key, inside or outside the sandbox."""
    effect = "at this address, the services of everybody else, including your own, then need a private window"
    content = f"""<p>{_ownership(service)}, so open it only if you trust that owner; {effect}.</p>
{_form_start(target)}<button class="primary">Open</button>
<a class="button" href="{escape((target + SANDBOX_QUERY).decode("latin-1"))}">View in a sandbox</a></form>
{_folded("Details", "In the sandbox, static pages work, and most applications do not.", _DOMAIN_ADVICE)}"""
    return _page(200, f"Open {_title(service)}", content)


def other_owner_page(service: ExposedService) -> Reply:
    """Return the page that explains why this browser cannot sign in to a service."""
    rule = "At this address, a browser can sign in to the services of only one owner."
    content = f"""<p>This browser is signed in to another owner's notebook or service at this address.</p>
<p>To open {escape(_title(service))}, use a private window, or close that owner's pages and delete this site's data.</p>
{_folded("Details", rule, _DOMAIN_ADVICE)}"""
    return _page(403, "Use a private window", content)


def waiting_page(ui_url: str) -> Reply:
    """Return the page of a notebook that waits for its GPUs or its host. It reloads until the notebook answers."""
    content = f"""<p>This page opens it as soon as it runs. To see why it waits, go to gpulayer's web UI.</p>
{_ui_button(ui_url)}"""
    headers = b"Retry-After: %d\r\n" % RETRY_AFTER_SECONDS
    return _page(503, "This notebook is waiting", content, _RELOAD_SCRIPT, headers)


def refusal_page(refusal: Refusal, service: ExposedService | None, ui_url: str) -> Reply:
    """Return a refusal in plain words, with its message and hint one click away."""
    is_notebook = service is not None and service.is_notebook
    kind = "notebook" if is_notebook else "service"
    if refusal.status == 404:
        heading = "Nothing runs at this address"
        advice = "Check the address. If your notebook was here, open it again from gpulayer's web UI."
    elif refusal.code == "service_parked" and is_notebook:
        heading = "This notebook is stopped"
        advice = "Its files are kept. To start it again, open it from gpulayer's web UI."
    elif refusal.code == "service_parked":
        heading = "This service is stopped"
        advice = "Its owner can start it again."
    elif refusal.status >= 500 or refusal.status == 429:
        heading = f"This {kind} is not available right now"
        advice = "Reload this page in a moment. If that does not help, gpulayer's web UI shows the cause."
    else:
        heading = "This page cannot be opened"
        advice = f"The gateway has refused the request: {escape(refusal.message)}."
    button = _ui_button(ui_url) if is_notebook or refusal.status == 404 else ""
    details = _folded("Details", *(escape(text) for text in (refusal.message, refusal.hint) if text))
    return _page(refusal.status, heading, f"<p>{advice}</p>{button}{details}", headers=refusal.status_headers)


def _kind(service: ExposedService) -> str:
    return "notebook" if service.is_notebook else "service"


def _title(service: ExposedService) -> str:
    """Anybody can name a service like a notebook, so only the leader's record makes it one."""
    return f"{service.owner}'s notebook" if service.is_notebook else f"the service {service.name}"


def _ownership(service: ExposedService) -> str:
    owner = f"<b>{escape(service.owner)}</b>" if service.owner else "an unknown owner"
    return f"This {_kind(service)} belongs to {owner}"


def _form_start(target: bytes, submit: str = "click") -> str:
    hidden = f'<input type="hidden" name="next" value="{escape(target.decode("latin-1"))}">'
    return f'<form method="post" action="{SIGN_IN_PATH.decode()}" data-submit="{submit}">{hidden}'


def _ui_button(ui_url: str) -> str:
    return f'<a class="button primary" href="{escape(ui_url)}/notebook">Go to the web UI</a>' if ui_url else ""


def _folded(label: str, *paragraphs: str) -> str:
    return f"<details><summary>{label}</summary>{''.join(f'<p>{each}</p>' for each in paragraphs)}</details>"


def _page(status: int, heading: str, content: str, script: str = "", headers: bytes = b"") -> Reply:
    """Put a card around `content`, which is markup. `heading` is text. The policy allows no script but `script`."""
    policy = _POLICY
    if script:
        policy += b"; script-src 'sha256-%b'" % b64encode(sha256(script.encode()).digest())
        content += f"<script>{script}</script>"
    page = f"""<!doctype html>
<html lang="en"><meta charset="utf-8"><meta name="viewport" content="width=device-width">
<title>{escape(heading)} · gpulayer</title><style>{_STYLE}</style>
<body><main><header>{_LOGO}gpulayer</header><h1>{escape(heading)}</h1>
{content}</main></body></html>
"""
    headers += b"Content-Type: text/html; charset=utf-8\r\nContent-Security-Policy: %b\r\n" % policy
    return Reply(status, headers, page.encode())
