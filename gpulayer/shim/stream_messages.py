"""The messages between a run's standard streams (streams.py) and the client of `gpulayer run`.

    message = kind u8, number u64, payload

The daemons only carry them, each as one DATA frame of a session. Both ends keep what the other has not confirmed, and
send it again on the next connection, so a restart of a daemon loses nothing. Unknown kinds are ignored.
"""

import struct
from collections.abc import Iterable, Iterator
from typing import NamedTuple

# From the shim. These are numbered in one sequence, from 0.
STDOUT = 1
STDERR = 2
TERMINAL = 3
TAKEN = 4  # the payload is the number of input bytes that the command has taken, in decimal
END = 5
NOTE = 6  # a line of gpulayer's own, for standard error
ECHO = 7  # the payload is empty while the command's terminal hides what is typed
BACKGROUND = 8  # the command has exited with 0, and the job goes on; the payload names the processes that compute
# From the shim, outside that sequence.
REPLACED = 15

# From the client.
CONFIRM = 16  # it has delivered all messages below this number
INPUT = 17  # for the pipe, from the offset in the number; an empty payload ends the input
KEYS = 18
SIGNAL = 19  # for the foreground process group, as from a terminal; a repeated payload marks a repeated message
RESIZE = 20  # the number is rows * 65536 + columns
CLOSE = 21  # the number is STDOUT or STDERR, whose reader is gone

PAYLOAD_BYTES_MAX = 64 * 1024
# How much either end sends without a confirmation.
WINDOW_BYTES = 2**20
# The client only looks at this much input, and leaves it in place until the command has taken it.
FIRST_INPUT_BYTES = 4096
# How long a client waits for a daemon that it cannot reach. The shim keeps its output at least as long.
OUTAGE_SECONDS_MAX = 15 * 60.0
# In the sandbox: the messages that were unconfirmed at the end of the run, each after its length.
REST_NAME = "streams.rest"

_HEADER = struct.Struct("<BQ")
_LENGTH = struct.Struct("<I")
MESSAGE_BYTES_MAX = _HEADER.size + PAYLOAD_BYTES_MAX


class Message(NamedTuple):
    kind: int
    number: int = 0
    payload: bytes = b""

    def encode(self) -> bytes:
        return _HEADER.pack(self.kind, self.number) + self.payload


def decode(encoded: bytes) -> Message:
    """A message that is too short has the unknown kind 0."""
    if len(encoded) < _HEADER.size:
        return Message(0)
    kind, number = _HEADER.unpack_from(encoded)
    return Message(kind, number, encoded[_HEADER.size :])


def join_rest(messages: Iterable[bytes]) -> bytes:
    return b"".join(_LENGTH.pack(len(message)) + message for message in messages)


def split_rest(content: bytes) -> Iterator[bytes]:
    """Yield the complete messages. A full disk may have cut the file."""
    start = _LENGTH.size
    while start <= len(content):
        (length,) = _LENGTH.unpack_from(content, start - _LENGTH.size)
        if not 0 < length <= min(MESSAGE_BYTES_MAX, len(content) - start):
            return
        yield content[start : start + length]
        start += length + _LENGTH.size
