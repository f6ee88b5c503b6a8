"""A server that takes no data for over a minute is either busy or gone."""

import ctypes
import http.client
import socket
import struct
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from gpulayer.gateway.connection import STALL_SECONDS
from tests.gateway.harness import AUTHORIZED, route

SO_ATTACH_FILTER, BPF_RETURN = 26, 6
BODY = b"x" * 400_000 + b"end"


def drop_all_packets(sock):
    instruction = ctypes.create_string_buffer(struct.pack("HBBI", BPF_RETURN, 0, 0, 0))
    sock.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(instruction)))


def post(port, name):
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=2 * STALL_SECONDS)) as connection:
        connection.request("POST", f"/s/{name}/", BODY, AUTHORIZED)
        return connection.getresponse().status


@pytest.mark.full
def test_a_large_request_waits_in_a_queue_but_not_for_a_dead_host(make_gateway):
    gateway = make_gateway()
    with socket.create_server(("127.0.0.1", 0)) as busy, socket.create_server(("127.0.0.1", 0)) as dead:
        gateway.set_routes(route("busy", busy.getsockname()[1]), route("dead", dead.getsockname()[1]))
        with ThreadPoolExecutor() as threads:
            waiting, lost = (threads.submit(post, gateway.port, name) for name in ("busy", "dead"))
            with busy.accept()[0] as queued, dead.accept()[0] as silent:
                drop_all_packets(silent)
                assert lost.result() == 502
                time.sleep(5)
                assert not waiting.done()
                received = b""
                while not received.endswith(b"end"):
                    received += queued.recv(65536)
                queued.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
                assert waiting.result() == 200
