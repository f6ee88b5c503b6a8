"""Offsets of the event feed and of logs, as they come back in a URL."""

from gpulayer.api.logs import interleave
from gpulayer.model.errors import InvalidRequest
from gpulayer.runtime.storage.event_store import format_offset, parse_offset


def one(data: bytes) -> None:
    text = data.decode("utf-8", "replace")
    _of_events(text)
    _of_logs(text)


def _of_events(text: str) -> None:
    try:
        marks = parse_offset(text)
    except InvalidRequest:
        return
    assert parse_offset(format_offset(marks)) == marks


def _of_logs(text: str) -> None:
    try:
        places = interleave.parse_offset(text)
    except InvalidRequest:
        return
    assert text.isascii()
    again = "_".join(interleave.format_place(copy, cursor) for copy, cursor in places.items())
    assert interleave.parse_offset(again) == places
