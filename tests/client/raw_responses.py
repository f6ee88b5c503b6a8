"""The bytes of a node's responses."""

import json

ACCEPTED = json.dumps({"id": "j-abcdefghij", "name": "once", "revision": 1, "replayed": False}).encode()
HEADER = b"HTTP/1.1 201 Created\r\ncontent-type: application/json\r\ncontent-length: %d\r\n\r\n" % len(ACCEPTED)


def as_json(document: object) -> bytes:
    content = json.dumps(document).encode()
    return b"HTTP/1.1 200 OK\r\ncontent-type: application/json\r\ncontent-length: %d\r\n\r\n" % len(content) + content
