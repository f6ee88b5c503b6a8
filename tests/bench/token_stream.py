"""The two ends of many SSE streams, each a process with one epoll loop, for bench_gateway.

    serve RATE PORT…                 answer every POST with RATE numbered events a second, until the client leaves
    read PORT STREAMS SECONDS        open the streams with the key $KEY, print `go`, read, and print statistics as JSON

SIGINT ends the reading early. The server's streams are dealt into 10 batches that tick evenly apart, like engines that
emit a token for a whole batch.
"""

import json
import os
import re
import select
import signal
import socket
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

BATCHES = 10
EVENT = (
    b'data: {"id":"chatcmpl-0123456789abcdef","object":"chat.completion.chunk","model":"m","n":%d,"sent":%d,'
    b'"choices":[{"index":0,"delta":{"content":" token"},"logprobs":null,"finish_reason":null}]}\n\n'
)
STAMP = re.compile(rb'"n":(\d+),"sent":(\d+),')
STREAM_HEAD = b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n"
# sglang-router asks a replica for its health and its model before it sends requests.
MODEL_INFO = b'{"served_model_name":"m"}'
INFO = b"HTTP/1.1 200 OK\r\ncontent-type: application/json\r\ncontent-length: %d\r\n\r\n" % len(MODEL_INFO) + MODEL_INFO


@dataclass(slots=True)
class Stream:
    connection: socket.socket
    unparsed: bytes = b""
    events: int = 0
    is_broken: bool = False


def serve(rate: float, ports: list[int]) -> None:
    poller, streams = select.epoll(), dict[int, Stream]()
    listeners = {each.fileno(): each for each in (socket.create_server(("127.0.0.1", p), backlog=4096) for p in ports)}
    for descriptor in listeners:
        poller.register(descriptor, select.EPOLLIN)
    batches: list[dict[int, Stream]] = [{} for _ in range(BATCHES)]
    due, ticks, requests = time.monotonic(), 0, 0
    while True:
        select.select([poller], [], [], max(0, due - time.monotonic()) if streams else 1)  # epoll rounds to 1 ms
        for descriptor, _ in poller.poll(0):
            if descriptor in listeners:
                connection, _ = listeners[descriptor].accept()
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                streams[connection.fileno()] = Stream(connection)
                poller.register(connection, select.EPOLLIN)
                continue
            stream = streams[descriptor]
            data = received(stream.connection)
            stream.unparsed += data
            if not data or not stream.unparsed.startswith((b"GET", b"POST")):
                streams.pop(descriptor).connection.close()
                for batch in batches:
                    batch.pop(descriptor, None)
            elif stream.unparsed.endswith(b"}"):
                send(stream, STREAM_HEAD)
                batches[requests % BATCHES][descriptor] = stream
                requests += 1
            elif stream.unparsed.startswith(b"GET") and stream.unparsed.endswith(b"\r\n\r\n"):
                send(stream, INFO)
        if (now := time.monotonic()) >= due:
            for stream in batches[ticks % BATCHES].values():
                stream.events += 1
                event = EVENT % (stream.events, time.monotonic_ns())
                send(stream, b"%x\r\n%s\r\n" % (len(event), event))
            ticks, due = ticks + 1, max(due + 1 / rate / BATCHES, now - 1 / rate)


def received(connection: socket.socket) -> bytes:
    try:
        return connection.recv(65536)
    except ConnectionError:
        return b""


def send(stream: Stream, data: bytes) -> None:
    stream.unparsed = b""
    with suppress(OSError):  # the reader notices a missing event
        stream.connection.send(data, socket.MSG_DONTWAIT)


def read(port: int, key: str, count: int, seconds: float) -> None:
    poller, streams = select.epoll(), dict[int, Stream]()
    for number in range(count):
        messages = [{"role": "user", "content": f"{number:07} " * 100}]
        body = json.dumps({"model": "m", "stream": True, "messages": messages})
        head = f"POST /v1/chat/completions HTTP/1.1\r\nhost: 127.0.0.1:{port}\r\nauthorization: Bearer {key}\r\n"
        connection = socket.create_connection(("127.0.0.1", port))
        connection.sendall(
            f"{head}content-type: application/json\r\ncontent-length: {len(body)}\r\n\r\n{body}".encode()
        )
        streams[connection.fileno()] = Stream(connection)
        poller.register(connection, select.EPOLLIN)

    def listen(seconds: float, is_done: Callable[[], bool] = lambda: False) -> tuple[list[int], int]:
        """Return each event's delay in nanoseconds, and the number of reads."""
        deadline, delays, reads = time.monotonic() + seconds, [], 0
        while time.monotonic() < deadline and not is_done():
            for descriptor, _ in poller.poll(0.1):
                stream = streams[descriptor]
                if not (data := received(stream.connection)):
                    poller.unregister(descriptor)
                    stream.is_broken = True
                now, reads = time.monotonic_ns(), reads + 1
                complete, _, stream.unparsed = (stream.unparsed + data).rpartition(b"\n\n")
                for number, sent in STAMP.findall(complete):
                    stream.events += 1
                    stream.is_broken |= int(number) != stream.events
                    delays.append(now - int(sent))
        return sorted(delays), reads

    listen(20, lambda: all(stream.events or stream.is_broken for stream in streams.values()))
    listen(0.7)
    before = [stream.events for stream in streams.values()]
    interrupts: list[int] = []
    signal.signal(signal.SIGINT, lambda number, _: interrupts.append(number))
    print("go", flush=True)
    delays, reads = listen(seconds, lambda: bool(interrupts))
    result = {
        "events": len(delays),
        "events_per_read": len(delays) / max(1, reads),
        "p99_ms": delays[len(delays) * 99 // 100] / 1e6 if delays else 0,
        "max_ms": delays[-1] / 1e6 if delays else 0,
        "lost": sum(each.is_broken or each.events == was for each, was in zip(streams.values(), before, strict=True)),
    }
    print(json.dumps(result), flush=True)
    sys.stdin.read()  # closing the streams must not count as the proxy's work


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["serve", rate, *ports]:
            serve(float(rate), [int(port) for port in ports])
        case ["read", port, count, seconds]:
            read(int(port), os.environ["KEY"], int(count), float(seconds))
        case _:
            sys.exit(__doc__)
