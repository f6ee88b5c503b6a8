"""Heads of requests and responses. What the gateway passes on must mean the same to h11, however it was cut."""

from collections.abc import Iterable

import h11

from fuzz.pieces import pieces
from gpulayer.gateway.http import affinity, rewrite
from gpulayer.gateway.http.messages import Malformed, Memo, RequestHead, ResponseHead
from gpulayer.gateway.routing.keys import Keys

FRAMING = (b"content-length", b"transfer-encoding")


def one(data: bytes) -> None:
    data = data.lstrip(b"\r\n")  # as a client's connection does
    if (request := _read_in_all_ways(RequestHead, data)) is not None:
        _check_request(request)
    if (response := _read_in_all_ways(ResponseHead, data)) is not None:
        _check_response(response)


def _read[Head: (RequestHead, ResponseHead)](
    kind: type[Head], reads: Iterable[bytes], memo: Memo | None = None
) -> Head | None:
    head = kind(memo)
    try:
        return head if any(head.feed(each) is not None for each in reads) else None
    except Malformed:
        return None


def _meaning(head: RequestHead | ResponseHead | None) -> object:
    if head is None:
        return None
    first_line = (head.method, head.target) if isinstance(head, RequestHead) else head.status
    return first_line, head.length, head.is_reusable, head.passed, head.fields


def _read_in_all_ways[Head: (RequestHead, ResponseHead)](kind: type[Head], data: bytes) -> Head | None:
    head = _read(kind, [data])
    assert _meaning(_read(kind, pieces(data))) == _meaning(head)
    if head is not None:
        assert _meaning(_read(kind, [data], head.memo)) == _meaning(head)
    return head


def _check_request(request: RequestHead) -> None:
    Keys().take(request)
    affinity.take_replica(request)
    sent = rewrite.request_head(request, request.target, b"/s/web", b"127.0.0.1", False) + b"\r\n"
    replica = h11.Connection(h11.SERVER)
    replica.receive_data(sent)
    seen = replica.next_event()
    assert isinstance(seen, h11.Request)
    assert (seen.method, seen.target) == (request.method, request.target)
    assert not any(name in FRAMING for name, _ in seen.headers)
    assert replica.trailing_data[0] == b""


def _check_response(response: ResponseHead) -> None:
    request = _read(RequestHead, [b"GET / HTTP/1.1\r\nHost: h\r\n\r\n"])
    assert request is not None
    if response.status < 200:  # never passed on like this
        return
    client = h11.Connection(h11.CLIENT)
    client.send(h11.Request(method="GET", target="/", headers=[("Host", "h")]))
    client.receive_data(rewrite.response_head(request, response, b"/s/web", b"", allows_any_origin=True))
    seen = client.next_event()
    assert isinstance(seen, h11.Response)
    assert seen.status_code == response.status
    if response.length > 0:
        assert int(dict(seen.headers)[b"content-length"]) == response.length
    assert client.trailing_data[0] == b""
