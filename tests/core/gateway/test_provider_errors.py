"""The cause of a server's error has none of the caller's text."""

import json

import pytest

from gpulayer.core.gateway.first_event import FirstEvent
from gpulayer.core.gateway.provider_errors import TOO_LONG, cause_in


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
