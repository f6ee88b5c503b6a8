"""Play a seeded script of writes, pauses, half-closes, closes, resets and lost hosts on both ends of a TCP connection.

The same script is played once directly and once through gpulayer, and `differences` compares what each end saw.
"""

import random
import socket
import struct
import threading
import time
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from tests.integration.daemon import SECONDS_MAX

# The largest fill every buffer on the way, so that the relay must hold data back.
SIZES = (1, 500, 15_000, 200_000, 6_000_000)
PAUSES = (0.001, 0.01, 0.05)
CLEAN, ERROR, SILENT, LEFT = "a clean end", "an error", "no end", "nothing, because it has left"


class Part(NamedTuple):
    """What one end does."""

    steps: tuple
    """An int is a write of that many bytes, and a float a pause."""
    ending: str
    """After `half-close` and `answer` it reads to the end. With `answer`, it ends its half only after the other."""
    reads_after: float
    """It reads nothing for this long."""

    @property
    def is_orderly(self):
        return self.ending in ("half-close", "answer")


class Script(NamedTuple):
    seed: int
    client: Part
    server: Part


def script_of(seed, *, may_lose_host=False):
    chance = random.Random(seed)

    def part(endings):
        steps = [chance.choice(chance.choice((SIZES, SIZES[:4], PAUSES))) for _ in range(chance.randrange(5))]
        return Part(tuple(steps), chance.choice(endings), chance.choice((0, 0, 0.03, 0.1)))

    endings = ["half-close", "half-close", "answer", "close", "reset"]
    client = part(endings)
    if client.ending == "answer":
        endings.remove("answer")  # each would wait for the other
    return Script(seed, client, part([*endings, "lose its host"] if may_lose_host else endings))


@dataclass
class Seen:
    sent: bytearray = field(default_factory=bytearray)
    received: bytearray = field(default_factory=bytearray)
    has_ended_its_half: bool = False
    """All its writes have succeeded, and it has then closed or half-closed."""
    end: str = LEFT


def _read(sock, part, seen):
    time.sleep(part.reads_after)
    try:
        while data := sock.recv(2**16):
            seen.received += data
        seen.end = CLEAN
    except TimeoutError:
        seen.end = SILENT
    except OSError:
        seen.end = ERROR


def _act(sock, part, seen, chance, lose_host):
    """An end that leaves reads nothing. The other end's writes may then be stuck until it has left."""
    reader = threading.Thread(target=_read, args=(sock, part, seen))
    if part.is_orderly:
        reader.start()
    else:
        sock.settimeout(0.3)  # two ends that both write and never read would wait for ever
    has_failed = False
    try:
        for step in part.steps:
            if isinstance(step, float):
                time.sleep(step)
                continue
            data = memoryview(chance.randbytes(step))
            while data:
                count = sock.send(data)
                seen.sent += data[:count]
                data = data[count:]
    except TimeoutError:
        pass
    except OSError:
        has_failed = True

    if part.ending == "answer":
        reader.join()
    if part.ending == "lose its host":
        lose_host()
    elif part.ending == "reset":
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    else:
        seen.has_ended_its_half = not has_failed
    if part.is_orderly:
        try:
            sock.shutdown(socket.SHUT_WR)
        except OSError:
            seen.has_ended_its_half = False
        reader.join()
    # The kernel reports an error only once. If a write has got it, the next read returns no bytes.
    if has_failed and seen.end == CLEAN:
        seen.end = ERROR
    sock.close()


def play(script, connect, listener, lose_host=None, *, must_be_known=False):
    """Return what the client and the server saw. `connect` returns a socket that leads to `listener`.

    With `must_be_known`, a client that will close stays until the relay has seen its account.
    """
    client, server = Seen(), Seen()
    is_accepted = threading.Event()
    waits = must_be_known and script.client.ending == "close"

    def serve():
        # A relay does not connect for a client that has already left with a reset.
        listener.settimeout(SECONDS_MAX if script.client.ending != "reset" else 0.3)
        with suppress(TimeoutError):
            sock, _ = listener.accept()
            # A relay that is reset before it has sent anything tries again, and must then find nobody.
            listener.close()
            is_accepted.set()
            sock.settimeout(SECONDS_MAX)
            _act(sock, script.server, server, random.Random(-script.seed), lose_host)

    thread = threading.Thread(target=serve)
    thread.start()
    with suppress(ConnectionResetError):  # the server's reset may overtake the end of the handshake
        sock = connect()
        sock.settimeout(SECONDS_MAX)
        assert not waits or is_accepted.wait(SECONDS_MAX)
        _act(sock, script.client, client, random.Random(script.seed), None)
    thread.join()
    return client, server


def _breaches(name, reader, writer):
    if not writer.sent.startswith(reader.received):
        yield f"the {name} has got bytes that were not sent"
    if reader.end == CLEAN and len(reader.received) < len(writer.sent):
        yield f"the {name} has got a clean end after {len(reader.received)} of {len(writer.sent)} bytes"
    if reader.end == CLEAN and not writer.has_ended_its_half:
        yield f"the {name} has got a clean end, although the other end has failed"
    if reader.end == SILENT:
        yield f"the {name} has got no end"


def differences(script, direct, relayed):
    """An error may take the place of a delivery, but only if an end has left. A clean end never may."""
    found = []
    for how, (client, server) in (("directly", direct), ("relayed", relayed)):
        breaches = (*_breaches("client", client, server), *_breaches("server", server, client))
        found += [f"{how}, {each}" for each in breaches]
    parts = script.client, script.server
    for name, other, one, two in zip(("client", "server"), parts[::-1], direct, relayed, strict=True):
        # A close that meets no input is as good as a half-close.
        is_unopposed = other.ending == "close" and not any(
            isinstance(each, int) for each in parts[name == "server"].steps
        )
        is_certain = all(each.is_orderly for each in parts) or (is_unopposed and sum(other.steps) < SIZES[3])
        if is_certain and (one.end, one.received) != (two.end, two.received):
            directly, through = (f"{len(each.received)} bytes and {each.end}" for each in (one, two))
            found.append(f"the {name} has got {through}, but directly {directly}")
    return found
