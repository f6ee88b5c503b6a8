"""Read the files that users write: job, env, configuration, token, CA and backup files.

Paths expand `~`, sizes are bounded, and errors never quote the content. `what` names the kind of file in errors.
"""

import codecs
import json
import os

from gpulayer.model.errors import InvalidRequest

# Twice the size of the largest job (model/jobs/limits.py), which leaves room for escapes and comments.
TEXT_BYTES_MAX = 2**20
_CHUNK_BYTES = 2**20
# An empty array takes 3 bytes in a file and 64 in memory. The largest real files have half as many.
JSON_CONTAINERS_MAX = 1_000_000


def read_bytes(path: str, what: str, bytes_max: int = TEXT_BYTES_MAX) -> bytes:
    """Return a file's content. Raises InvalidRequest, whose cause is the OSError if there is one."""
    content = bytearray()
    try:
        with open(os.path.expanduser(path), "rb") as file:
            while len(content) <= bytes_max and (chunk := file.read(_CHUNK_BYTES)):
                content += chunk
    except OSError as error:
        raise InvalidRequest(f"{what}: cannot read {path}: {error.strerror}", hint="check the path") from error
    except ValueError:
        raise InvalidRequest(f"{what}: {path!r} is not a valid path", hint="check the path") from None
    if len(content) > bytes_max:
        raise InvalidRequest(f"{what}: {path} is larger than {bytes_max // 2**20} MiB", hint="check the path")
    return bytes(content)


def read_text(path: str, what: str) -> str:
    """Return a UTF-8 file's text, without a byte order mark and with `\\n` line endings."""
    return decode_text(read_bytes(path, what), f"{what}: {path}")


def decode_text(content: bytes, source: str) -> str:
    """Decode content as `read_text` does. `source` names it in errors."""
    if b"\0" in content:  # UTF-16 without a byte order mark can be valid UTF-8
        raise InvalidRequest(f"{source} is not UTF-8 text: it contains NUL bytes", hint="save it as UTF-8")
    content = content.removeprefix(codecs.BOM_UTF8).replace(b"\r\n", b"\n").replace(b"\r", b"\n")
    try:
        return content.decode()
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        raise InvalidRequest(f"{source}, line {line} is not UTF-8", hint="save it as UTF-8") from None


def parse_json(content: bytes) -> object:
    """Parse a JSON file that may have tens of megabytes. Raises ValueError or RecursionError."""
    if content.count(b"[") + content.count(b"{") > JSON_CONTAINERS_MAX:
        raise ValueError(f"it has more than {JSON_CONTAINERS_MAX:,} arrays and objects")
    return json.loads(content)
