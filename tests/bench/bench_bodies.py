"""Send the worst large bodies through a gateway beside 100 streams: `python -m tests.bench.bench_bodies [SHAPE…]`.

Each shape gets a new worker. A line has the response's status, the worker's CPU time beyond that of the streams, the
longest delay of any stream's event, and the worker's growth in memory as a multiple of the bytes that were in flight.
"""

import argparse
import json
import os
import resource
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from gpulayer.core.gateway.request_body import SMALL_BODY_BYTES
from gpulayer.model.serving.model_route import ModelRoute
from tests.bench.proxies import PATH, TOKEN_STREAM, Processes, Proxy
from tests.gateway.harness import KEY, Gateway, route
from tests.gateway.sockets import head, read_response
from tests.own_ports import free_port

SIZE = 64 * 2**20 - 4096
STREAMS, EVENTS_PER_SECOND = 100, 20
DELAY_MS_MAX, MEMORY_MAX = 250, 3
FORM = "Content-Type: multipart/form-data; boundary=cut"
MODEL_PART = b'\r\n--cut\r\nContent-Disposition: form-data; name="model"\r\n\r\nalias\r\n--cut--\r\n'


def filled(start: bytes, unit: bytes, end: bytes, size: int = SIZE) -> bytes:
    return start + unit * (size // len(unit)) + end


def chat(start: bytes, unit: bytes, end: bytes, size: int = SIZE) -> bytes:
    """Return a streamed request that names a route last, so that the gateway reads all and changes two fields."""
    return filled(b"{" + start, unit, end + b',"stream":true,"model":"alias"}', size)


@dataclass(frozen=True)
class Shape:
    body: Callable[[], bytes]
    header: str = "Content-Type: application/json"
    chunk_bytes: int = 0
    clients: int = 1
    path: str = PATH

    def request(self, body: bytes) -> bytes:
        if not (step := self.chunk_bytes):
            return head("POST", self.path, self.header, f"Content-Length: {len(body)}") + body
        chunks = bytearray(head("POST", self.path, self.header, "Transfer-Encoding: chunked"))
        for at in range(0, len(body), step):
            chunks += b"%x\r\n%b\r\n" % (len(part := body[at : at + step]), part)
        return bytes(chunks + b"0\r\n\r\n")


SHAPES = {
    "text": Shape(lambda: chat(b'"prompt":"', b"word ", b'"')),
    "options": Shape(lambda: chat(b'"stream_options":[', b"[],", b"[]]")),
    "arrays": Shape(lambda: chat(b'"messages":[', b"[],", b"[]]")),
    "numbers": Shape(lambda: chat(b'"prompt":[', b"0,", b"NaN]")),
    "strings": Shape(lambda: chat(b'"input":[', b'"",', b'""]')),
    "messages": Shape(lambda: chat(b'"messages":[', b'{"role":"user","content":"a"},', b"{}]")),
    "nesting": Shape(lambda: chat(b'"messages":' + b"[" * (SIZE // 2), b"]", b"", SIZE // 2)),
    "hills": Shape(lambda: chat(b'"messages":[', b"[" * 50 + b"]" * 50 + b",", b"[]]")),
    "long-fields": Shape(lambda: chat(b"", b'"a":[%b0],' % (b"[]," * 22_500), b'"b":0')),
    "escapes": Shape(lambda: chat(b'"prompt":"', b'\\\\\\"', b'"')),
    "surrogates": Shape(lambda: chat(b'"prompt":"', b"\\ud83d", b'"')),
    "keys": Shape(lambda: chat(b"", b'"a":0,', b'"b":0')),
    "nested-keys": Shape(lambda: chat(b'"tools":{', b'"a":0,', b'"b":0}')),
    "spaces": Shape(lambda: chat(b'"prompt":', b" ", b"0")),
    "long-model": Shape(lambda: filled(b'{"model":"', b"m", b'"}')),
    "image": Shape(lambda: chat(b'"input":"data:image/png;base64,', b"A", b'"')),
    "images": Shape(lambda: chat(b'"input":[', b'";base64,%b",' % (b"A" * 4096), b"0]")),
    "near-images": Shape(lambda: chat(b'"input":"', b";base64," + b"A" * 4095, b'"')),
    "responses": Shape(lambda: chat(b'"input":[', b"[],", b'[]],"request_id":"a"'), path="/v1/responses"),
    "form-file": Shape(lambda: filled(b"--cut\r\n\r\n", b"\r\n--cu", MODEL_PART), FORM),
    "form-parts": Shape(lambda: filled(b"", b"\r\n--cut", MODEL_PART), FORM),
    "form-headers": Shape(
        lambda: filled(b"", b"\r\n--cut\r\ncontent-disposition:%b\r\n\r\n" % (b";" * 8100), MODEL_PART), FORM
    ),
    "chunks": Shape(lambda: chat(b'"messages":[', b"[],", b"[]]"), chunk_bytes=8),
    "64-clients": Shape(lambda: chat(b'"messages":[', b"[],", b"NaN]", SIZE // 64), clients=64),
    "256-clients": Shape(lambda: chat(b'"messages":[', b"[],", b"NaN]", SMALL_BODY_BYTES - 100), clients=256),
    "1000-small": Shape(lambda: chat(b'"messages":[', b"[],", b"NaN]", 65_000), clients=1000),
}


def discard_requests(listener: socket.socket) -> None:
    """Be a replica that reads each body and drops it."""

    def serve(connection: socket.socket) -> None:
        with suppress(OSError), connection, connection.makefile("rb") as reader:
            lines = list(iter(lambda: reader.readline().strip().lower(), b""))
            left = next((int(line[15:]) for line in lines if line.startswith(b"content-length:")), 0)
            while left and (data := reader.read(min(left, 2**20))):
                left -= len(data)
            connection.sendall(b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 2\r\n\r\n{}")

    with suppress(OSError):
        while True:
            threading.Thread(target=serve, args=(listener.accept()[0],), daemon=True).start()


def send(gateway: Gateway, request: bytes) -> int:
    """Return the status, or 0 if there is no response."""
    with gateway.connect() as sock:
        with suppress(OSError):  # a refusal may come before the end of the body
            sock.sendall(request)
        with suppress(OSError):
            return read_response(sock).status
    return 0


def measure(name: str, directory: Path, streaming_port: int, discarding_port: int) -> bool:
    """Print the shape's line, and return whether it meets the targets."""
    shape = SHAPES[name]
    body = shape.body()
    request = shape.request(body)
    gateway = Gateway(Path(tempfile.mkdtemp(dir=directory)))
    worker = Proxy(name, gateway.port, gateway.process.pid)
    services = (
        route("llm", streaming_port, models=("m",)),
        route("big", discarding_port, models=("big",), policy="prefix"),
    )
    command = [*TOKEN_STREAM, "read", str(gateway.port), str(STREAMS), "600"]
    try:
        gateway.set_routes(*services, model_routes=(ModelRoute(name="alias", targets=(("big", 1),)),))
        with subprocess.Popen(command, env={"KEY": KEY}, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as reader:
            reader.stdout.readline()
            cpu = worker.cpu_seconds()
            time.sleep(0.5)
            idle_share = (worker.cpu_seconds() - cpu) / 0.5
            mib, cpu, began = worker.peak_mib(), worker.cpu_seconds(), time.monotonic()
            with ThreadPoolExecutor(shape.clients) as clients:
                statuses = set(clients.map(lambda _: send(gateway, request), range(shape.clients)))
            cpu = worker.cpu_seconds() - cpu - idle_share * (time.monotonic() - began)
            time.sleep(0.3)
            reader.send_signal(signal.SIGINT)
            streams = json.loads(reader.stdout.readline())
        memory = (worker.peak_mib() - mib) * 2**20 / (len(body) * shape.clients)
    finally:
        gateway.end()
    is_met = not streams["lost"] and streams["max_ms"] <= DELAY_MS_MAX and memory <= MEMORY_MAX
    status = ",".join(map(str, sorted(statuses)))
    figures = f"{cpu:6.2f} {streams['max_ms']:9.0f} {streams['lost']:5} {memory:7.2f}"
    print(f"{name:14} {status:>7} {figures}{'' if is_met else '  MISSED'}", flush=True)
    return is_met


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("shapes", nargs="*", metavar="SHAPE", help=f"default: all of {', '.join(SHAPES)}")
    names = parser.parse_args().shapes or list(SHAPES)
    if unknown := [name for name in names if name not in SHAPES]:
        parser.error(f"unknown shape {unknown[0]}")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # so that the servers are stopped
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    print(f"{os.cpu_count()} cores, load average {os.getloadavg()[0]:.1f}")
    print(f"{'shape':14} {'status':>7} {'CPU s':>6} {'delay ms':>9} {'lost':>5} {'memory':>7}")
    with (
        tempfile.TemporaryDirectory(prefix="gpulayer-bench-") as directory,
        Processes(Path(directory), is_stream=True) as processes,
        socket.create_server(("127.0.0.1", 0), backlog=4096) as listener,
    ):
        processes.streaming_replicas([port := free_port()], EVENTS_PER_SECOND)
        threading.Thread(target=discard_requests, args=(listener,), daemon=True).start()
        results = [measure(name, Path(directory), port, listener.getsockname()[1]) for name in names]
    sys.exit(0 if all(results) else 1)


if __name__ == "__main__":
    main()
