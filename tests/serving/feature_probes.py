"""Find out with requests which features a running engine has, for comparison with the table of features."""

import base64
import json
import struct
import zlib

import httpx

from tests.serving import tool_calls

_SECONDS_MAX = 300
_HELLO = [{"role": "user", "content": "Hello"}]
_TOOLS = [{"type": "function", "function": {"name": "weather", "parameters": tool_calls.SCHEMA}}]


def _red_png(side=32):
    def chunk(kind, content):
        return struct.pack(">I", len(content)) + kind + content + struct.pack(">I", zlib.crc32(kind + content))

    header = struct.pack(">IIBBBBB", side, side, 8, 2, 0, 0, 0)
    pixels = zlib.compress((b"\0" + b"\xff\0\0" * side) * side)
    return b"\x89PNG\r\n\x1a\n" + chunk(b"IHDR", header) + chunk(b"IDAT", pixels) + chunk(b"IEND", b"")


class Probes:
    """Each public method has the name of a feature or of a part of one, and returns whether the engine has it."""

    def __init__(self, base_url, model, key="unused"):
        self._base_url = base_url
        self._model = model
        self._headers = {"Authorization": f"Bearer {key}"}

    def _post(self, path, **fields):
        """Return the body of the response, or None for an error."""
        body = {"model": self._model, "temperature": 0} | fields
        response = httpx.post(f"{self._base_url}/{path}", json=body, headers=self._headers, timeout=_SECONDS_MAX)
        print(path, response.status_code, response.text[:1000])  # pytest shows it if the test fails
        return response.json() if response.status_code == 200 else None

    def _reply(self, messages, **fields):
        response = self._post("chat/completions", messages=messages, max_tokens=40, **fields)
        return response["choices"][0]["message"] if response else {}

    def _prompt_tokens(self, content):
        response = self._post("chat/completions", messages=[{"role": "user", "content": content}], max_tokens=1)
        return response["usage"]["prompt_tokens"] if response else 0

    def tools(self):
        """The model needs `tool_calls.TEMPLATE`, whose examples lead it to call the tool."""
        return bool(self._reply([tool_calls.QUESTION], tools=_TOOLS).get("tool_calls"))

    def tool_choice(self):
        """The model would call the tool, so only an engine that reads `tool_choice` returns no call."""
        reply = self._reply([tool_calls.QUESTION], tools=_TOOLS, tool_choice="none")
        return bool(reply) and not reply.get("tool_calls")

    def named_tool_choice(self):
        """The model would call `weather`, so only an engine that enforces the name returns a call of `clock`."""
        clock = {"type": "function", "function": {"name": "clock", "parameters": tool_calls.SCHEMA}}
        choice = {"type": "function", "function": {"name": "clock"}}
        reply = self._reply([tool_calls.QUESTION], tools=[*_TOOLS, clock], tool_choice=choice)
        return [call["function"]["name"] for call in reply.get("tool_calls") or ()] == ["clock"]

    def json_schema(self):
        wanted = {"type": "json_schema", "json_schema": {"name": "place", "schema": tool_calls.SCHEMA}}
        try:
            return json.loads(self._reply(_HELLO, response_format=wanted).get("content") or "") == {"city": "Paris"}
        except ValueError:
            return False

    def responses(self):
        return bool((self._post("responses", input="Hello", max_output_tokens=16) or {}).get("output"))

    def messages(self):
        return bool((self._post("messages", messages=_HELLO, max_tokens=4) or {}).get("content"))

    def images(self):
        """An engine may drop an image silently, so this checks that the prompt has grown."""
        text = {"type": "text", "text": "What is this?"}
        url = f"data:image/png;base64,{base64.b64encode(_red_png()).decode()}"
        image = {"type": "image_url", "image_url": {"url": url}}
        return self._prompt_tokens([image, text]) > self._prompt_tokens([text]) + 2
