"""Find the `model` field of a multipart form while the form arrives. Pure."""

import re
from typing import Final

PART_HEADER_BYTES_MAX: Final = 8192
# As in Starlette, which takes 1,000 files and 1,000 other fields.
PARTS_MAX: Final = 2000
STRICT_PARTS_MAX: Final = 200

_BOUNDARY: Final = re.compile(rb';\s*boundary=(?:"([^"]{1,200})"|([^;\s]{1,200}))', re.IGNORECASE)
_MODEL_PART: Final = re.compile(rb'\n(?i:content-disposition:[^\n]*;[ \t]*name)=(?:"model"|model)[ \t]*[;\r]')
# The head of a part as browsers and HTTP libraries write it.
_PLAIN_PART: Final = re.compile(
    rb'(?i)\r\n(?:content-type:[^\r\n]*\r\n)?content-disposition: ?form-data; ?name=(?:"([\w.\[\]-]+)"|([\w.\[\]-]+))'
    rb'(?:; ?filename\*?=(?:"[^"\\\r\n]*"|[^";\s]+))*\r\n'
    rb"(?:content-(?:type|length|transfer-encoding):[^\r\n]*\r\n)*\r\n"
)


def is_form(content_type: bytes) -> bool:
    return content_type[:10].lower() == b"multipart/"


def names_one_model(content_type: bytes, body: bytes | bytearray) -> bool:
    """Return whether no further part of a whole form could be read as its model. Servers differ in which one counts."""
    if (boundary := _BOUNDARY.search(content_type)) is None or content_type.lower().count(b"boundary") > 1:
        return False
    # Without the line break before it, because some servers accept a bare line feed there.
    delimiter = b"--" + (boundary[1] or boundary[2])
    at = 0
    models = 0
    for _ in range(STRICT_PARTS_MAX):
        if (at := body.find(delimiter, at)) < 0:
            return models == 1
        at += len(delimiter)
        if body[at : at + 2] == b"--" and len(body) - at <= len(b"--\r\n"):
            continue
        if (part := _PLAIN_PART.match(body, at, at + PART_HEADER_BYTES_MAX)) is None:
            return False
        if (part[1] or part[2]).lower() in (b"model", b"models"):
            models += 1
    return False


class Form:
    """Searches each byte once, however often it is asked."""

    __slots__ = ("_delimiter", "_model", "_part_at", "_parts_left", "_searched")

    def __init__(self, content_type: bytes) -> None:
        boundary = _BOUNDARY.search(content_type)
        self._delimiter = b"" if boundary is None else b"\r\n--" + (boundary[1] or boundary[2])
        self._parts_left = 0 if boundary is None else PARTS_MAX
        self._part_at: int | None = None
        """Where the delimiter before the current part begins; None in the preamble."""
        self._searched = 0
        self._model: slice | None = None

    def model_in(self, body: bytes | bytearray) -> slice | None:
        """Return where the field's value is, or None if `body`, all that has arrived, lacks the whole field."""
        delimiter = self._delimiter
        if self._part_at is None and body.startswith(delimiter[2:]):
            self._part_at = 0
        while self._model is None and self._parts_left:
            end = body.find(delimiter, self._searched)
            if end < 0:
                self._searched = max(self._searched, len(body) - len(delimiter) + 1)
                break
            if (start := self._part_at) is not None:
                blank = body.find(b"\r\n\r\n", start, min(end, start + PART_HEADER_BYTES_MAX))
                if blank >= 0 and _MODEL_PART.search(body, start, blank + 2):
                    self._model = slice(blank + 4, end)
            self._part_at = end
            self._searched = end + 1
            self._parts_left -= 1
        return self._model
