"""Search responses, files and command lines for a secret's value, in the encodings that could carry it."""

import base64
import hashlib
import json
import socket
from contextlib import suppress

from gpulayer.api.http.application import OPERATIONS
from tests.integration.daemon import living, read

# A shell command that prints `fingerprint($TOKEN)`. printf is a builtin, so the value is on no command line.
FINGERPRINT = 'printf "salt%s" "${TOKEN?}" | sha1sum | cut -c1-40'
QUIET_SECONDS = 0.3


def fingerprint(value):
    return hashlib.sha1(f"salt{value}".encode()).hexdigest()


def forms_of(value):
    """Return the value and its plain hashes: raw, in hexadecimal, and in base64 at each of the three alignments."""
    data = value.encode()
    forms = []
    for each in (data, *(hashlib.new(name, data).digest() for name in ("md5", "sha1", "sha256"))):
        forms += [each, each.hex().encode(), each.hex().upper().encode()]
        forms += [base64.b64encode(bytes(shift) + each)[4:-4] for shift in range(3)]
    return forms


def holding(value, places):
    """Return the names of the places, a mapping to bytes, that contain the value."""
    forms = forms_of(value)
    return sorted(name for name, content in places.items() if any(form in content for form in forms))


def files_below(directory):
    found = {}
    for path in directory.rglob("*"):
        with suppress(OSError):
            if path.is_file() and not path.is_symlink():
                found[str(path)] = path.read_bytes()
    return found


def command_lines():
    return {f"/proc/{pid}/cmdline": read(f"/proc/{pid}/cmdline") for pid in living()}


def responses(daemon, *, job, bodies, last=(), without=()):
    """Call every operation, the reading ones before the others, and return the raw responses by operation id.

    `bodies` has the bodies that are not `{}`. The operations in `last` run at the end, in that order.
    """
    names = {"job": job, "node": daemon.name, "digest": "0" * 64, "secret": "TOKEN"}

    def rank(each):
        return each.method != "GET", last.index(each.id) if each.id in last else -1

    found = {}
    bodies = {"start_notebook": {"gpus": -1}, **bodies}  # an empty request would download JupyterLab
    for each in sorted((each for each in OPERATIONS if each.id not in without), key=rank):
        parts = (names.get(part[1:-1], "x") if part.startswith("{") else part for part in each.path.split("/"))
        body = json.dumps(bodies.get(each.id, {})).encode() + b"\n" if each.method == "POST" else b""
        found[each.id] = exchange(daemon, each.method, "/".join(parts), body)
    return found


def exchange(daemon, method, path, body):
    """Return a whole response, or as much of a stream as arrives without a pause."""
    head = f"{method} {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Type: application/json\r\n"
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(60)
        connection.connect(str(daemon.socket))
        connection.sendall(f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body)
        received = connection.recv(2**20)
        connection.settimeout(QUIET_SECONDS)
        with suppress(TimeoutError, ConnectionResetError):
            while len(received) < 2**22 and (more := connection.recv(2**20)):
                received += more
    assert received.startswith(b"HTTP/1.1 "), (method, path)
    return received
