"""The requests that deliver an outbox: JSON that is signed as Standard Webhooks specifies, or a message for Slack."""

from __future__ import annotations

import base64
import binascii
import hashlib
import hmac
import json
from collections import Counter

from msgspec import to_builtins

from gpulayer.model.notification import Format, Notice, Outbox

# Slack allows 3,000 characters in a section.
SLACK_LINES_MAX = 8
_SLACK_LINE_MAX = 300
_KEY_PREFIX = "whsec_"


def request_of(outbox: Outbox, format: Format, secret: str | None, now_utc: float) -> tuple[dict[str, str], bytes]:
    """Return the headers and the body. The same content has the same message id."""
    document = (
        _for_slack(outbox) if format == "slack" else {"events": to_builtins(outbox.notices), "omitted": outbox.omitted}
    )
    body = json.dumps(document, sort_keys=True).encode()
    id = "msg_" + hashlib.sha256(b"%d %s" % (outbox.deliveries, body)).hexdigest()[:32]
    headers = {"Content-Type": "application/json", "webhook-id": id, "webhook-timestamp": str(int(now_utc))}
    if secret is not None:
        digest = hmac.digest(_key_of(secret), f"{id}.{int(now_utc)}.".encode() + body, "sha256")
        headers["webhook-signature"] = f"v1,{base64.b64encode(digest).decode()}"
    return headers, body


def _key_of(secret: str) -> bytes:
    if secret.startswith(_KEY_PREFIX):
        try:
            return base64.b64decode(secret.removeprefix(_KEY_PREFIX) + "==")
        except (binascii.Error, ValueError):
            pass  # then it is an ordinary text
    return secret.encode()


def _for_slack(outbox: Outbox) -> dict[str, object]:
    """Show the first events of each kind in turn, and count the rest."""
    seen, ranks = Counter[str](), []
    for notice in outbox.notices:
        ranks.append(seen[notice.kind])
        seen[notice.kind] += 1
    places = sorted(sorted(range(len(ranks)), key=ranks.__getitem__)[:SLACK_LINES_MAX])
    shown = [outbox.notices[place] for place in places]
    lines = list(map(_line, shown))
    if rest := seen + Counter(outbox.omitted) - Counter(each.kind for each in shown):
        lines.append("and " + ", ".join(f"{count} more {kind}" for kind, count in rest.most_common()))
    text = "\n".join(lines)
    # Plain text has no mentions, links or markup. `text` is for previews, and for receivers that ignore blocks.
    preview = text.replace("&", "&amp;").replace("<", "&lt;").replace(">", "&gt;").replace("@", "@\u200b")
    section = {"type": "section", "text": {"type": "plain_text", "text": text, "emoji": False}}
    return {"text": preview, "mrkdwn": False, "unfurl_links": False, "blocks": [section]}


def _line(notice: Notice) -> str:
    text = "".join(each if each.isprintable() else " " for each in notice.text)
    suffix = f" [{', '.join(filter(None, (notice.owner, notice.id)))}]"
    return text[: _SLACK_LINE_MAX - len(suffix)] + suffix
