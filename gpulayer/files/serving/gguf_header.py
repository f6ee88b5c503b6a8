"""Read the metadata at the start of a GGUF file, which may be on a hub. Raises ValueError."""

import struct
from collections.abc import Callable
from typing import Any

MAGIC = b"GGUF"
HEADER_BYTES_MAX = 32 * 2**20
_READ_BYTES = 2**20
_KEYS_MAX = 10_000
# Longer arrays are tokenizer data, of which only the length matters.
_KEPT_ITEMS_MAX = 1024
_NUMBERS = {0: "B", 1: "b", 2: "H", 3: "h", 4: "I", 5: "i", 6: "f", 7: "?", 10: "Q", 11: "q", 12: "d"}
_STRING = 8
_ARRAY = 9
TOKENS = "tokenizer.ggml.tokens"


class _Reader:
    def __init__(self, read: Callable[[int, int], bytes], size: int) -> None:
        self._read = read
        self._size = size
        self._content = bytearray()
        self._at = 0

    def take(self, count: int) -> bytes:
        start = self._at
        self._at = self._at + count
        if self._at > HEADER_BYTES_MAX:
            raise ValueError(f"it is larger than {HEADER_BYTES_MAX // 2**20} MiB")
        if len(self._content) < self._at <= self._size:
            end = min(self._size, max(self._at, 2 * len(self._content), _READ_BYTES))
            self._content += self._read(len(self._content), end)
        if self._at > len(self._content):
            raise ValueError("the file ends inside it")
        return bytes(self._content[start : self._at])

    def number(self, code: str) -> Any:
        return struct.unpack(f"<{code}", self.take(struct.calcsize(code)))[0]

    def value(self, kind: int) -> Any:
        if kind == _STRING:
            return self.take(self.number("Q")).decode(errors="replace")
        if kind not in _NUMBERS:
            raise ValueError(f"it has a value of the unknown type {kind}")
        return self.number(_NUMBERS[kind])


def read_metadata(read: Callable[[int, int], bytes], size: int) -> dict[str, Any]:
    """Return the keys. A long array is replaced by its length. `read` returns the bytes from a start to an end."""
    reader = _Reader(read, size)
    found = dict[str, Any]()
    if reader.take(4) != MAGIC or reader.number("I") not in (2, 3):
        raise ValueError("it is not little-endian GGUF of version 2 or 3")
    _tensors = reader.number("Q")
    keys = reader.number("Q")
    if keys > _KEYS_MAX:
        raise ValueError(f"it has {keys} keys")
    for _ in range(keys):
        key = reader.value(_STRING)
        kind = reader.number("I")
        if kind != _ARRAY:
            found[key] = reader.value(kind)
            continue
        kind = reader.number("I")
        count = reader.number("Q")
        found[key] = count
        # Converters write the model's keys first, so the megabytes of the tokenizer need not be read.
        if key == TOKENS and any(each.endswith(".block_count") for each in found):
            break
        if count <= _KEPT_ITEMS_MAX and key != TOKENS:
            found[key] = [reader.value(kind) for _ in range(count)]
        elif kind in _NUMBERS:
            reader.take(count * struct.calcsize(_NUMBERS[kind]))
        else:
            for _ in range(count):
                reader.value(kind)
    return found
