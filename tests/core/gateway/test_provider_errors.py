"""The cause of a server's error has none of the caller's text."""

import json

import pytest

from gpulayer.core.gateway.first_event import FirstEvent
from gpulayer.core.gateway.provider_errors import FLAGGED, TOO_LONG, cause_in, refuses_account, with_cause


@pytest.mark.parametrize(
    ("error", "cause"),
    [
        ("The input (700 tokens) is longer than the model's context length (512 tokens).", f"{TOO_LONG} of 512 tokens"),
        ("prompt is too long: 700 tokens > 512 maximum", f"{TOO_LONG} of 512 tokens"),
        ({"code": "context_length_exceeded", "message": 7, "n_ctx": "hush"}, TOO_LONG),
        ("Unknown role: This model's maximum context length is 1234 tokens", ""),
        ("Unknown role: Content violates usage guidelines", ""),
        ({"code": "hush hush", "metadata": "flagged_input", "type": []}, ""),
    ],
)
def test_only_a_code_or_the_start_of_a_message_gives_the_cause(error, cause):
    assert cause_in(json.dumps({"error": error}).encode()) == cause


@pytest.mark.parametrize(
    "choice",
    [
        {"delta": {"role": "assistant", "reasoning_content": "a"}},
        {"delta": {"role": "assistant", "tool_calls": [{}]}},
        {"delta": {"role": "assistant"}, "finish_reason": "stop"},
        {"text": "a"},
        7,
    ],
)
def test_a_chunk_with_more_than_a_role_is_not_held_back(choice):
    event = f"data: {json.dumps({'choices': [choice]})}\n\n".encode()
    assert FirstEvent(b"text/event-stream").feed(event, is_last=False) == "answer"


@pytest.mark.parametrize(
    ("body", "cause"),
    [
        ([{"error": {"message": "API key expired. Renew it."}}], "API key expired"),
        ({"error": {"message": "You wrote: API key expired", "code": 400, "type": "bad_request"}}, "bad_request"),
        ({"response": {"error": {"code": "a sentence of the caller", "message": 7}}}, ""),
        ({"type": "exceed_context_size_error", "n_ctx": 1}, f"{TOO_LONG} of 1 tokens"),
        ({"type": "exceed_context_size_error", "n_ctx": 0}, TOO_LONG),
        ({"type": "exceed_context_size_error", "n_ctx": 10**9}, TOO_LONG),
        ({"code": "context_length_exceeded"}, TOO_LONG),
        ({"metadata": {"flagged_input": "text"}}, FLAGGED),
        ({"metadata": {}}, ""),
        ({"metadata": "flagged_input"}, ""),
        ({"error": "Content violates usage guidelines"}, FLAGGED),
        ({"code": "content_filter"}, FLAGGED),
        ([], ""),
    ],
)
def test_only_a_code_or_a_known_phrase_is_a_cause(body, cause):
    assert cause_in(json.dumps(body).encode()) == cause
    assert with_cause("400", cause) == (f"400 ({cause})" if cause else "400")


@pytest.mark.parametrize(
    ("status", "cause", "refuses"),
    [
        (400, "API key expired", True),
        (400, "insufficient_quota", True),
        (400, TOO_LONG, False),
        (401, "", True),
        (403, "", True),
        (403, FLAGGED, False),
        (404, "", False),
    ],
)
def test_no_request_of_a_caller_counts_against_the_account(status, cause, refuses):
    assert refuses_account(status, cause) == refuses
