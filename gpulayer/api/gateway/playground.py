"""Relay a chat from the web page to this node's gateway, which a browser may not trust or even reach.

The gateway checks the request's key and counts its tokens like any other's, so this grants nothing.
"""

from typing import Annotated, Any, ClassVar, Literal
from urllib.parse import urlsplit

from msgspec import Meta, Struct
from starlette.requests import Request
from starlette.responses import Response

from gpulayer.api.http.chat_relay import ChatStream
from gpulayer.api.http.operations import Content, operation
from gpulayer.api.http.request_context import node_of
from gpulayer.core.views.addresses import gateway_of
from gpulayer.model.errors import Refused
from gpulayer.model.redaction import WithSecrets
from gpulayer.model.serving.gateway import MODEL_BYTES_MAX
from gpulayer.wire.api.fields import Json
from gpulayer.wire.api.request_structs import hint
from gpulayer.wire.api.responses.playground import ChatPart
from gpulayer.wire.api.schema import doc

TOOLS_MAX = 128
_LOOPBACK = {"0.0.0.0": "127.0.0.1", "::": "::1"}


# An address instead would make the engine fetch it.
_Image = Annotated[
    str, Meta(pattern="^data:image/(png|jpeg|webp);base64,[A-Za-z0-9+/=]+$"), hint("use a data: URL of a PNG or a JPEG")
]


class ToolCallBody(Struct, frozen=True):
    id: str
    name: str
    arguments: str


class MessageBody(Struct, frozen=True):
    role: Literal["system", "user", "assistant", "tool"]
    content: str
    images: Annotated[tuple[_Image, ...], Meta(min_length=0, max_length=16)] = ()
    tool_calls: Annotated[tuple[ToolCallBody, ...], Meta(min_length=0, max_length=TOOLS_MAX)] = ()
    tool_call_id: Annotated[str | None, doc("With the role tool: the call whose result this is.")] = None


class ChatBody(WithSecrets, frozen=True):
    secrets: ClassVar = ("key", "messages")

    model: Annotated[str, Meta(max_length=MODEL_BYTES_MAX)]
    messages: Annotated[tuple[MessageBody, ...], Meta(min_length=1, max_length=1000)]
    key: Annotated[
        str, Meta(pattern="^[!-~]{0,200}$"), doc("A gateway key."), hint("use the key alone, without spaces")
    ] = ""
    max_tokens: Annotated[int, Meta(ge=1, le=10**6)] | None = None
    tools: Annotated[
        tuple[dict[str, Any], ...], Meta(min_length=0, max_length=TOOLS_MAX), doc("As in OpenAI's chat completions.")
    ] = ()


@operation(
    "POST",
    "/v1/chats",
    role="read",
    users="all",
    consumers=True,
    served_by="any_node",
    responses={200: Content(stream=ChatPart)},
    errors=(409,),
)
async def chat(request: Request, body: ChatBody) -> Response:
    """Stream a model's answer from this node's gateway."""
    node = node_of(request)
    if not (url := gateway_of(node.peers.table().nodes[node.node_id]).url):
        raise Refused(f"the gateway of {node.node_name} is not listening", hint="serve a model, or see gpulayer status")
    # Connect to the address on which the gateway listens, which may differ from the one that it advertises.
    gateway = urlsplit(url)
    address = _LOOPBACK.get(node.bind_address, node.bind_address)
    host = f"[{address}]" if ":" in address else address
    headers = {"Host": gateway.netloc} | ({"Authorization": f"Bearer {body.key}"} if body.key else {})
    return ChatStream(request, f"{gateway.scheme}://{host}:{gateway.port}", headers, completion_request(body))


def completion_request(body: ChatBody) -> Json:
    request: Json = {
        "model": body.model,
        "messages": [_completion_message(each) for each in body.messages],
        "stream": True,
        "stream_options": {"include_usage": True},
    }
    optional = {"max_tokens": body.max_tokens, "tools": body.tools}
    return request | {key: value for key, value in optional.items() if value}


def _completion_message(message: MessageBody) -> Json:
    converted: Json = {"role": message.role, "content": message.content}
    if message.images:
        images = [{"type": "image_url", "image_url": {"url": each}} for each in message.images]
        converted["content"] = [*images, {"type": "text", "text": message.content}] if message.content else images
    if message.tool_calls:
        converted["tool_calls"] = [
            {"id": each.id, "type": "function", "function": {"name": each.name, "arguments": each.arguments}}
            for each in message.tool_calls
        ]
    if message.tool_call_id is not None:
        converted["tool_call_id"] = message.tool_call_id
    return converted
