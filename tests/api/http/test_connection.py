"""The server frames requests and responses correctly, as h11 sees them from the other end of a socket."""

import json
from contextlib import asynccontextmanager

import h11
import pytest
import trio
import trio.testing

from gpulayer.api.http.connection import Connection
from gpulayer.api.http.request_parser import HEADER_BYTES_MAX, RequestParser

POST = b"POST /a%20b?x=1 HTTP/1.1\r\nHost: h\r\n"
SIZED = POST + b"Content-Length: 5\r\n\r\nhello"
CHUNKED = POST + b"Transfer-Encoding: chunked\r\n\r\n2\r\nhe\r\n3;x=y\r\nllo\r\n0\r\nAuthorization: trailer\r\n\r\n"
UPGRADE = POST + b"Connection: Upgrade\r\nUpgrade: h2c\r\n"
REQUESTS = [SIZED, CHUNKED, SIZED.replace(POST, UPGRADE), CHUNKED.replace(POST, UPGRADE)]
START = {"type": "http.response.start", "status": 200, "headers": []}


async def echo(scope, receive, send):
    body, message = b"", {"more_body": True}
    while message.get("more_body"):
        message = await receive()
        body += message.get("body", b"")
    if message["type"] == "http.request":
        await send(START)
        await send({"type": "http.response.body", "body": scope["path"].encode() + b" ", "more_body": True})
        await send({"type": "http.response.body", "body": body})


@asynccontextmanager
async def serving(app):
    """Yield the client's stream and the server's connection, and wait until the server has finished."""
    ours, theirs = trio.socket.socketpair()
    with ours, trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            connection = Connection(trio.SocketStream(ours))
            nursery.start_soon(connection.serve, app, {}, None)
            with theirs:
                yield trio.SocketStream(theirs), connection


async def responses(requests, methods=("POST",), app=echo):
    """Send everything at once, and return the status and body of each response."""
    client, found = h11.Connection(h11.CLIENT), []
    async with serving(app) as (stream, _):
        await stream.send_all(requests)
        for method in methods:
            if found:
                client.start_next_cycle()
            client.send(h11.Request(method=method, target="/", headers=[("Host", "h")]))
            client.send(h11.EndOfMessage())
            status, body = 0, b""
            while not isinstance(event := client.next_event(), h11.EndOfMessage):
                if event is h11.NEED_DATA:
                    client.receive_data(await stream.receive_some())
                elif isinstance(event, h11.Response):
                    status = event.status_code
                else:
                    body += event.data
            found.append((status, body))
    return found


@pytest.mark.parametrize("request_bytes", REQUESTS)
def test_requests_are_parsed_alike_wherever_a_read_ends(request_bytes):
    for place in range(len(request_bytes)):
        parser = RequestParser()
        parser.feed(request_bytes[:place])
        assert not any(each.is_complete for each in parser.requests)
        parser.feed(request_bytes[place:] + request_bytes)
        found = [(each.target, b"".join(each.body), each.is_complete) for each in parser.requests]
        assert found == [(b"/a%20b?x=1", b"hello", True)] * 2
        assert b"authorization" not in dict(parser.requests[0].headers)
        assert parser.error is None


async def test_pipelined_requests_are_answered_in_order():
    head = b"HEAD / HTTP/1.1\r\nHost: h\r\n\r\n"
    found = await responses(head + b"".join(REQUESTS) + b"garbage\r\n\r\n", ["HEAD", *["POST"] * 5])
    assert found[:-1] == [(200, b""), *[(200, b"/a b hello")] * 4]
    assert found[-1][0] == 400


async def test_an_http_1_0_response_ends_with_the_connection():
    assert await responses(b"GET /old HTTP/1.0\r\n\r\n") == [(200, b"/old ")]


@pytest.mark.parametrize(
    ("request_bytes", "status"),
    [
        (b"GET / HTTP/1.1\r\n\r\n", 400),
        (b"GET /\r\n\r\n", 400),
        (b"GET /\xff HTTP/1.1\r\nHost: h\r\n\r\n", 400),
        (POST + b"Host: other\r\n\r\n", 400),
        (POST + b"Content-Length: 1\r\nContent-Length: 2\r\n\r\nab", 400),
        (POST + b"Content-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n", 400),
        (POST + b"Transfer-Encoding: chunked\r\n\r\nzz\r\n", 400),
        (POST + b"Transfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n", 501),
        (POST + b"X: " + b"x" * HEADER_BYTES_MAX, 431),
    ],
    ids=lambda value: str(value)[-40:],
)
async def test_a_malformed_request_gets_an_error_in_json(request_bytes, status):
    ((found, body),) = await responses(request_bytes)
    assert (found, json.loads(body)["code"]) == (status, "invalid_request")


def test_trailers_are_bounded():
    parser = RequestParser()
    parser.feed(POST + b"Transfer-Encoding: chunked\r\n\r\n0\r\nX: ")
    parser.feed(b"x" * (HEADER_BYTES_MAX + 1))
    assert parser.error == 431


async def test_a_client_that_expects_100_continue_gets_it():
    async with serving(echo) as (stream, _):
        await stream.send_all(POST + b"Expect: 100-Continue\r\nContent-Length: 5\r\n\r\n")
        assert await stream.receive_some() == b"HTTP/1.1 100 Continue\r\n\r\n"
        await stream.send_all(b"hello")
        assert (await stream.receive_some()).startswith(b"HTTP/1.1 200")


@pytest.mark.parametrize("pipelined", [b"", SIZED])
async def test_a_stream_notices_that_its_client_has_gone(pipelined):
    ended = []

    async def endless(scope, receive, send):
        async def produce():
            while True:
                await send({"type": "http.response.body", "body": b"x" * 100_000, "more_body": True})

        await send(START)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(produce)
            ended.extend([(await receive())["type"], (await receive())["type"]])
            nursery.cancel_scope.cancel()

    async with serving(endless) as (stream, _):
        await stream.send_all(SIZED + pipelined)
        await stream.receive_some()
    assert ended == ["http.request", "http.disconnect"]


async def test_an_abort_ends_a_send_to_a_client_that_does_not_read():
    sent = trio.Event()

    async def large(scope, receive, send):
        await send(START)
        await send({"type": "http.response.body", "body": bytes(2**24)})
        sent.set()

    async with serving(large) as (stream, connection):
        await stream.send_all(SIZED)
        await trio.testing.wait_all_tasks_blocked()
        assert not sent.is_set()
        connection.abort()
        await sent.wait()


async def test_a_header_cannot_add_lines_to_a_response():
    async def splitting(scope, receive, send):
        with pytest.raises(ValueError, match="line break"):
            await send(START | {"headers": [(b"location", b"/\r\nset-cookie: x")]})
        await echo(scope, receive, send)

    assert await responses(SIZED, app=splitting) == [(200, b"/a b hello")]


async def test_a_send_that_overlaps_the_end_of_the_response_adds_nothing_after_it():
    """A session's heartbeat may be sent at any time."""

    async def overlapping(scope, receive, send):
        await send(START)
        async with trio.open_nursery() as nursery:
            for message in ({"body": bytes(2**20), "more_body": True}, {}, {"body": b"late", "more_body": True}):
                nursery.start_soon(send, {"type": "http.response.body"} | message)
                await trio.lowlevel.checkpoint()
                await trio.lowlevel.checkpoint()

    assert await responses(SIZED * 2, ["POST"] * 2, overlapping) == [(200, bytes(2**20))] * 2
