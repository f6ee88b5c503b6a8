"""vLLM's own classes accept the playground's requests, and the playground reads the events that they write."""

import msgspec
import pytest

from gpulayer.api.gateway.playground import ChatBody, completion_request
from gpulayer.wire.chat_events import part_of_line

pytestmark = pytest.mark.full


def test_a_chat_with_an_image_reasoning_and_tools_has_vllms_shapes(vllm):
    messages = [
        {"role": "user", "content": "Is it warm here?", "images": ["data:image/jpeg;base64,AAAA"]},
        {"role": "assistant", "content": "", "tool_calls": [{"id": "c0", "name": "weather", "arguments": "{}"}]},
        {"role": "tool", "content": "20", "tool_call_id": "c0"},
    ]
    tools = [{"type": "function", "function": {"name": "weather"}}]
    body = msgspec.convert({"model": "m", "messages": messages, "tools": tools}, ChatBody)
    roles, events = vllm.call("streamed_chat", completion_request(body))
    assert roles == ["user", "assistant", "tool"]
    parts = [part_of_line(f"data: {each}".encode()) for each in events]
    assert [{key: value for key, value in part.items() if value} for part in parts] == [
        {},
        {"reasoning": "Hmm."},
        {"text": "Yes."},
        {"tool_calls": [{"index": 0, "id": "c1", "name": "weather", "arguments": ""}]},
        {"tool_calls": [{"index": 0, "id": "", "name": "", "arguments": "{}"}], "finish_reason": "tool_calls"},
        {"output_tokens": 4},
    ]
