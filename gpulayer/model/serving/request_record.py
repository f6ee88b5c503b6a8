"""What a gateway remembers of one request. Of the caller's text, it has only the id, a model's name and an address."""

from typing import Literal, TypeAlias

from msgspec import Struct

RequestOutcome: TypeAlias = Literal["ok", "moved", "abandoned", "refused", "failed"]
Tokens: TypeAlias = tuple[int, int, int, bool]
"""The input tokens, the cached ones among them, the output tokens, and whether these are estimates."""
Moves: TypeAlias = tuple[tuple[str, str], ...]
"""Each target that a request has left, and why."""

MOVES_MAX = 8
REASON_CHARACTERS_MAX = 200


class RequestRecord(Struct, frozen=True, array_like=True, gc=False):
    """Workers of other versions send it as an array, so it may only gain fields with defaults, at its end."""

    id: bytes
    ended_at_utc: float
    outcome: RequestOutcome
    status: int
    """0 if the client has left before the response."""
    owner: str
    key: str
    model: str
    """The route or the model that the request has named."""
    target: str
    """The last service, or the host of the last URL."""
    replica: int | None
    held_seconds: float
    first_token_seconds: float | None
    seconds: float
    tokens: Tokens | None
    reason: str
    moves: Moves
    address: str = ""
    """The IP address of the connection's peer."""
    forwarded_for: str = ""
    """The last address in X-Forwarded-For, which any client can set."""
    unknown_digest: str = ""
    """Of a refused key. The daemon looks up its owner, and does not keep the digest."""
    finish_reason: str = ""
    """Why the model has stopped, in the engine's word."""
