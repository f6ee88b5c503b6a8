"""Relay a chat from the web page to this node's gateway, which a browser may not trust or even reach.

The gateway checks the request's key and counts its tokens like any other's, so this grants nothing.
"""

import ssl
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from typing import Annotated, ClassVar, Literal
from urllib.parse import urlsplit

import msgspec
import trio
from msgspec import Meta, Struct
from starlette.requests import Request
from starlette.responses import Response

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.ndjson import KEEPALIVE, KEEPALIVE_SECONDS, Item, Stream
from gpulayer.api.http.operations import Content, operation
from gpulayer.api.http.request_context import node_of
from gpulayer.core.views.addresses import gateway_of
from gpulayer.model.errors import Refused
from gpulayer.model.gateway import MODEL_BYTES_MAX
from gpulayer.model.redaction import WithSecrets
from gpulayer.wire.api.request_structs import hint
from gpulayer.wire.api.responses.inference import ChatPart
from gpulayer.wire.api.schema import doc

LINE_BYTES_MAX = 2**20
SEND_SECONDS_MAX = 10.0
_LOOPBACK = {"0.0.0.0": "127.0.0.1", "::": "::1"}


class MessageBody(Struct, frozen=True):
    role: Literal["system", "user", "assistant"]
    content: str


class ChatBody(WithSecrets, frozen=True):
    secrets: ClassVar = ("key", "messages")

    model: Annotated[str, Meta(max_length=MODEL_BYTES_MAX)]
    messages: Annotated[tuple[MessageBody, ...], Meta(min_length=1, max_length=1000)]
    key: Annotated[
        str, Meta(pattern="^[!-~]{0,200}$"), doc("A gateway key."), hint("use the key alone, without spaces")
    ] = ""
    max_tokens: Annotated[int, Meta(ge=1, le=10**6)] | None = None


class _Delta(Struct):
    content: str | None = None
    reasoning: str | None = None
    reasoning_content: str | None = None


class _Choice(Struct):
    delta: _Delta | None = None


class _Usage(Struct):
    completion_tokens: Annotated[int, Meta(ge=0)] | None = None


class _Error(Struct):
    message: str = ""


class _Event(Struct):
    choices: list[_Choice] | None = None
    usage: _Usage | None = None
    error: _Error | str | None = None


@operation(
    "POST",
    "/v1/chats",
    role="read",
    users="all",
    served_by="any_node",
    responses={200: Content(stream=ChatPart)},
    errors=(409,),
)
async def chat(request: Request, body: ChatBody) -> Response:
    """Stream a model's answer from this node's gateway."""
    node = node_of(request)
    if not (url := gateway_of(node.peers.table().nodes[node.node_id]).url):
        raise Refused(f"the gateway of {node.node_name} is not listening", hint="serve a model, or see gpulayer status")
    return Stream(request, _answer(node, url, body))


async def _answer(node: NodeFacade, url: str, body: ChatBody) -> AsyncIterator[Sequence[Item]]:
    stream, pending, status = None, b"", b""
    try:
        with trio.fail_after(SEND_SECONDS_MAX):
            stream = await _connect(node, url)
            await stream.send_all(_request(body))
        while len(pending) <= LINE_BYTES_MAX:
            data = None
            with trio.move_on_after(KEEPALIVE_SECONDS):
                data = await stream.receive_some()
            if data == b"":
                break
            pending += data or b""
            if not status and b"\r\n\r\n" in pending:
                status, pending = pending[9:12], pending.partition(b"\r\n\r\n")[2]
            lines: list[bytes] = []
            if status == b"200":
                *lines, pending = pending.split(b"\n")
            events = [line[5:].strip() for line in lines if line.startswith(b"data:")]
            yield [_part(each) for each in events if each != b"[DONE]"] or KEEPALIVE
        if status != b"200" or pending.strip():
            yield [_part(pending, f"status {status.decode('latin-1') or 'unknown'}")]
    except (OSError, trio.BrokenResourceError, trio.TooSlowError):
        yield [_part(b"", "the connection to the gateway has failed")]
    finally:
        if stream is not None:
            await trio.aclose_forcefully(stream)


async def _connect(node: NodeFacade, url: str) -> trio.abc.Stream:
    parts = urlsplit(url)
    stream = await trio.open_tcp_stream(_LOOPBACK.get(node.bind_address, node.bind_address), parts.port or 0)
    if parts.scheme != "https":
        return stream
    # The connection does not leave this host, and the certificate may be for any name.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return trio.SSLStream(stream, context, https_compatible=True)


def _request(body: ChatBody) -> bytes:
    """Return an HTTP/1.0 request, whose response is not chunked."""
    fields = {"model": body.model, "messages": body.messages, "stream": True, "stream_options": {"include_usage": True}}
    content = msgspec.json.encode(fields | ({"max_tokens": body.max_tokens} if body.max_tokens else {}))
    head = f"POST /v1/chat/completions HTTP/1.0\r\nContent-Type: application/json\r\nContent-Length: {len(content)}\r\n"
    return (head + (f"Authorization: Bearer {body.key}\r\n" if body.key else "") + "\r\n").encode() + content


def _part(data: bytes, failure: str = "") -> Item:
    part: ChatPart = {"text": "", "reasoning": "", "output_tokens": None, "error": None}
    event = None
    with suppress(msgspec.DecodeError, ValueError, RecursionError):
        event = msgspec.json.decode(data, type=_Event)
    if event is not None and event.error:
        part["error"] = event.error if isinstance(event.error, str) else event.error.message
    elif event is None or failure:
        part["error"] = f"{failure or 'the response is not a chat'}: {data[:300].decode(errors='replace')}".rstrip(": ")
    else:
        delta = (event.choices[0].delta if event.choices else None) or _Delta()
        part["text"], part["reasoning"] = delta.content or "", delta.reasoning_content or delta.reasoning or ""
        part["output_tokens"] = None if event.usage is None else event.usage.completion_tokens
    return Item.of(part)
