"""Chunked bodies. Where h11 and the gateway both accept one, they must find the same content."""

from collections.abc import Iterable

import h11

from fuzz.pieces import pieces
from gpulayer.gateway.http.messages import ChunkedBody, Malformed, chunk


def one(data: bytes) -> None:
    content = _decoded([data])
    assert _decoded(pieces(data)) == content
    if content is not None:
        assert _by_h11(data) in (content, None)
        assert _by_h11(chunk(content, True)) == content


def _decoded(reads: Iterable[bytes]) -> bytes | None:
    body, content = ChunkedBody(), b""
    for each in reads:
        try:
            more, is_complete = body.feed(each)
        except Malformed:
            return None
        content += more
        if is_complete:
            return content
    return None


def _by_h11(data: bytes) -> bytes | None:
    server, content = h11.Connection(h11.SERVER), b""
    server.receive_data(b"POST / HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\n" + data)
    try:
        while (event := server.next_event()) is not h11.NEED_DATA:
            if isinstance(event, h11.EndOfMessage):
                return content
            content += event.data if isinstance(event, h11.Data) else b""
    except h11.RemoteProtocolError:
        pass
    return None
