"""The requests that deliver an outbox: JSON that is signed as Standard Webhooks specifies, or a message for Slack."""

import base64
import binascii
import hashlib
import hmac
import json
from collections import Counter
from collections.abc import Mapping

from msgspec import to_builtins

from gpulayer.model.state.notification import Details, Format, Notice, Outbox

# Slack allows 50 blocks, and 3,000 characters in a section. An event takes up to three blocks.
SLACK_LINES_MAX = 8
_SLACK_LINE_MAX = 300
_KEY_PREFIX = "whsec_"


def request_of(
    outbox: Outbox, format: Format, secret: str | None, now_utc: float, details: Mapping[str, Details]
) -> tuple[dict[str, str], bytes]:
    """Return the headers and the body. The same events have the same message id, whatever details were found."""
    document = _for_slack(outbox, details) if format == "slack" else _as_json(outbox, details)
    body = json.dumps(document, sort_keys=True).encode()
    content = json.dumps([outbox.deliveries, [each.id for each in outbox.notices], outbox.omitted], sort_keys=True)
    id = "msg_" + hashlib.sha256(content.encode()).hexdigest()[:32]
    headers = {"Content-Type": "application/json", "webhook-id": id, "webhook-timestamp": str(int(now_utc))}
    if secret is not None:
        digest = hmac.digest(_key_of(secret), f"{id}.{int(now_utc)}.".encode() + body, "sha256")
        headers["webhook-signature"] = f"v1,{base64.b64encode(digest).decode()}"
    return headers, body


def _key_of(secret: str) -> bytes:
    if secret.startswith(_KEY_PREFIX):
        try:
            return base64.b64decode(secret.removeprefix(_KEY_PREFIX) + "==")
        except binascii.Error, ValueError:
            pass  # then it is an ordinary text
    return secret.encode()


def _as_json(outbox: Outbox, details: Mapping[str, Details]) -> dict[str, object]:
    events = [to_builtins(each) | to_builtins(details.get(each.id, Details())) for each in outbox.notices]
    return {"events": events, "omitted": outbox.omitted}


def _for_slack(outbox: Outbox, details: Mapping[str, Details]) -> dict[str, object]:
    """Show the first events of each kind in turn, and count the rest."""
    seen = Counter[str]()
    ranks = []
    for notice in outbox.notices:
        ranks.append(seen[notice.kind])
        seen[notice.kind] += 1
    places = sorted(sorted(range(len(ranks)), key=ranks.__getitem__)[:SLACK_LINES_MAX])
    shown = [outbox.notices[place] for place in places]
    lines = []
    blocks = []
    for notice in shown:
        lines.append(_line(notice))
        blocks += [_section(lines[-1]), *_blocks_of(details.get(notice.id, Details()))]
    if rest := seen + Counter(outbox.omitted) - Counter(each.kind for each in shown):
        lines.append("and " + ", ".join(f"{count} more {kind}" for kind, count in rest.most_common()))
        blocks.append(_section(lines[-1]))
    # `text` is for previews, and for receivers that ignore blocks. Those may render markup, so it has no output.
    preview = _escaped("\n".join(lines)).replace("@", "@\u200b")
    return {"text": preview, "mrkdwn": False, "unfurl_links": False, "blocks": blocks}


def _section(text: str) -> dict[str, object]:
    """Plain text has no mentions, links or markup."""
    return {"type": "section", "text": {"type": "plain_text", "text": text, "emoji": False}}


def _blocks_of(details: Details) -> list[dict[str, object]]:
    blocks = []
    # Slack refuses a whole message for one empty section.
    if output := "\n".join(f"| {_printable(line)}" for line in details.output):
        blocks.append(_section(output))
    if details.hint:
        blocks.append(_section(f"hint: {details.hint}"))
    if details.url:  # the only markup, and it has no text of a user
        link = {"type": "mrkdwn", "text": f"<{_escaped(details.url)}|Open in gpulayer>", "verbatim": True}
        blocks.append({"type": "context", "elements": [link]})
    return blocks


def _escaped(text: str) -> str:
    return text.replace("&", "&amp;").replace("<", "&lt;").replace(">", "&gt;")


def _printable(text: str) -> str:
    return "".join(each if each.isprintable() else " " for each in text)


def _line(notice: Notice) -> str:
    suffix = f" [{', '.join(filter(None, (notice.owner, notice.id)))}]"
    return _printable(notice.text)[: _SLACK_LINE_MAX - len(suffix)] + suffix
