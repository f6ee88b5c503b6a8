"""Judge from the start of a response with status 200 whether it is an answer or an error."""

import pytest

from gpulayer.core.gateway.first_event import FirstEvent

SSE = b"Text/Event-Stream ; charset=utf-8"
JSON = b"application/json"
LINES = b"application/x-ndjson"


@pytest.mark.parametrize(
    ("event", "verdict"),
    [
        (b": comment", "undecided"),
        (b"event: ping\ndata: {}", "undecided"),
        (b'data: {"type": "message_start"}', "undecided"),
        (b'data: {"choices": []}', "undecided"),
        (b'data: {"choices": [], "usage": {"total_tokens": 1}}', "answer"),
        (b'data: {"choices": [{"delta": {"role": "assistant", "content": ""}}]}', "undecided"),
        (b'data: {"choices": [{"delta": {"role": "assistant", "content": "a"}}]}', "answer"),
        (b'data: {"choices": [{"delta": {"role": "assistant"}, "finish_reason": "stop"}]}', "answer"),
        (b"data: [DONE]", "answer"),
        (b"data: {}", "answer"),
        (b"error: busy", "error"),
        (b"event: error\ndata: {}", "error"),
        (b'data: {"error": "busy"}', "error"),
        (b'data: {"object": "error"}', "error"),
        (b'data: {"type": "response.failed"}', "error"),
    ],
)
def test_an_event_decides_when_its_last_byte_arrives(event, verdict):
    first = FirstEvent(SSE)
    assert first.feed(b": hello\n\n" + event + b"\r\n\r", is_last=False) == "undecided"
    assert first.feed(b"\n", is_last=False) == verdict


@pytest.mark.parametrize(
    ("kind", "data", "is_last", "verdict"),
    [
        (SSE, b"", True, "error"),
        (SSE, b"data: {}", True, "answer"),
        (JSON, b'{"error": "x"}', False, "undecided"),
        (JSON, b'{"error": "x"}', True, "error"),
        (JSON, b'{"choices": []}', True, "answer"),
        (LINES, b'{"error": "x"}', False, "undecided"),
        (LINES, b'{"error": "x"}\n{', False, "error"),
        (LINES, b'{"error": "x"}', True, "error"),
        (b"audio/wav", b"", False, "undecided"),
        (b"audio/wav", b"R", False, "answer"),
        (b"audio/wav", b"", True, "answer"),
    ],
)
def test_each_content_type_decides_as_early_as_it_can(kind, data, is_last, verdict):
    assert FirstEvent(kind).feed(data, is_last=is_last) == verdict


@pytest.mark.parametrize(("kind", "kib"), [(JSON, 64), (SSE, 512)])
def test_a_start_that_is_too_long_for_an_error_is_an_answer(kind, kib):
    first = FirstEvent(kind)
    assert first.feed(b" " * kib * 1024, is_last=False) == "undecided"
    assert first.feed(b" ", is_last=False) == "answer"
