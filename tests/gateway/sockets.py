"""Speak HTTP to a gateway byte by byte."""

import http.client

from tests.gateway.harness import KEY, Response


def head(method, path, *lines, version="1.1"):
    fields = "".join(f"{line}\r\n" for line in ("Host: gateway", f"Authorization: Bearer {KEY}", *lines))
    return f"{method} {path} HTTP/{version}\r\n{fields}\r\n".encode()


def send(gateway, data):
    sock = gateway.connect()
    sock.sendall(data)
    return sock


def read_until(sock, end):
    data = b""
    while end not in data:
        part = sock.recv(65536)
        assert part, f"closed before {end!r}: {data[-500:]!r}"
        data += part
    return data


def read_all(sock):
    with sock:
        return b"".join(iter(lambda: sock.recv(65536), b""))


def read_response(sock):
    response = http.client.HTTPResponse(sock)
    response.begin()
    return Response(response)


def send_until_blocked(sock, most):
    """Send zeros until the peer takes no more, and return their number."""
    sock.settimeout(0.3)
    sent = 0
    try:
        while sent < most:
            sent += sock.send(bytes(min(2**20, most - sent)))
    except TimeoutError:
        pass
    sock.settimeout(60)
    return sent
