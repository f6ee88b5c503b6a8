"""JSON requests for a model. The readers of small and of large bodies must agree with each other, and with `json`."""

import json
from contextlib import suppress
from typing import Any

from gpulayer.core.gateway.json_members import NAME_BYTES_MAX, TooManyMembers, finished, members_of
from gpulayer.core.gateway.large_body import LargeBody
from gpulayer.core.gateway.request_body import NO_FIELDS, Body, fields_of

CHANGES = {"model": "another", "stream_options": {"include_usage": True}}


def one(data: bytes) -> None:
    small, large = Body(bytearray(data), fields_of(data)), LargeBody(bytearray(data))
    finished(large.read())
    results = [
        (each.hints("prefix", None), each.hints("session", None), each.estimated_tokens()) for each in (small, large)
    ]
    changed = [b"".join(each.with_fields(CHANGES)) for each in (small, large) if each.fields is not NO_FIELDS]
    document = _object_in(data)
    with suppress(TooManyMembers):
        members = finished(members_of(data, piece_bytes=1 + len(data) % 13))
        if document is None:
            return
        assert members is not None
        assert members == finished(members_of(data))
        for name, value in document.items():
            if name in members or len(json.dumps(name)) * 6 <= NAME_BYTES_MAX:
                assert _text(json.loads(data[members[name]])) == _text(value)
        assert all(_text(json.loads(each)) == _text(document | CHANGES) for each in changed)
        if small.fields is not NO_FIELDS and b"\\ud" not in data.lower():  # half a surrogate pair is read as a letter
            assert small.fields.model == large.fields.model == document.get("model")
            assert small.fields == large.fields
            has_repeated_field = len(json.loads(data, object_pairs_hook=list)) > len(document)
            assert results[0] == results[1] or has_repeated_field


def _object_in(data: bytes) -> dict[str, Any] | None:
    try:
        document = json.loads(data.decode())
    except ValueError, RecursionError:
        return None
    return document if isinstance(document, dict) else None


def _text(value: object) -> str:
    """Unlike the value, its text is equal to itself if it holds a NaN."""
    return json.dumps(value, sort_keys=True)
