"""Compress a response with gzip, for operations whose documents are large and repetitive."""

import re
import zlib

from starlette.datastructures import Headers
from starlette.types import Message, Send

# JSON shrinks to a tenth at the fastest level.
_LEVEL = 1
_GZIP_WINDOW = 16 + zlib.MAX_WBITS
_GZIP = re.compile(r"(?:^|,)\s*gzip\s*(?:;\s*q=(?!0(?:\.0*)?\s*(?:,|$))[0-9.]+\s*)?(?:,|$)", re.IGNORECASE)


def accepts_gzip(headers: Headers) -> bool:
    return _GZIP.search(headers.get("accept-encoding", "")) is not None


def compressing(send: Send) -> Send:
    """Return a `send` that compresses a successful response. Each part is flushed, so that a stream stays live."""
    compressor: zlib._Compress | None = None

    async def send_compressed(message: Message) -> None:
        nonlocal compressor
        if message["type"] == "http.response.start" and message["status"] == 200:
            compressor = zlib.compressobj(_LEVEL, wbits=_GZIP_WINDOW)
            kept = [header for header in message["headers"] if header[0] != b"content-length"]
            message = {**message, "headers": [*kept, (b"content-encoding", b"gzip"), (b"vary", b"accept-encoding")]}
        elif compressor is not None:
            flush = zlib.Z_SYNC_FLUSH if message.get("more_body") else zlib.Z_FINISH
            message = {**message, "body": compressor.compress(message.get("body", b"")) + compressor.flush(flush)}
        await send(message)

    return send_compressed
