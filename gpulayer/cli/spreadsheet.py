"""Write CSV whose text stays text, and whose numbers stay numbers, when a spreadsheet opens it.

Text is quoted. It also gets a leading apostrophe, as OWASP recommends against formula injection, unless it begins with
a letter and is neither a truth value nor a date.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from gpulayer.model.errors import escaped

_MONTH = (
    "jan(?:uary?)?|feb(?:ruary?)?|mar(?:ch|s)?|apr(?:il)?|ma[yi]|jun[ei]?|jul[yi]?|aug(?:ust)?|sep(?:t|tember)?"
    "|o[ck]t(?:ober)?|nov(?:ember)?|de[cz](?:ember)?"
)
_CONVERTED = re.compile(rf"(?:true|false|inf|infinity|nan) *|(?:{_MONTH})[-/., ]*[0-9][-/., 0-9:apm]*", re.IGNORECASE)
# Where the list separator is a semicolon, a spreadsheet begins a cell after one, even between quotes.
_AFTER_SEMICOLON = re.compile(r';(?=[ "]*[-=+@\uff1d\uff0b\uff0d\uff20])')
# A script needs these as they are, and no spreadsheet converts them: a path, a digest, and a time with its zone.
_PLAIN = re.compile(r"/[\w./ -]*|(?=.*[a-df])[0-9a-f]{12,}|\d{4}-\d\d-\d\dT[\d:.]+Z", re.ASCII)


def csv_line(cells: Iterable[str | float], *, is_exact: bool = False) -> str:
    """Return one record, with the line ending of RFC 4180. `is_exact` keeps numbers, paths and digests as they are."""
    return ",".join(_cell(cell, is_exact) for cell in cells) + "\r\n"


def _cell(value: str | float, is_exact: bool) -> str:
    if isinstance(value, str):
        return f'"{value}"' if is_exact and _PLAIN.fullmatch(value) else _text(value)
    return str(value) if is_exact else _number(value)


def _number(value: float) -> str:
    return str(value) if isinstance(value, int) else f"{value:.9f}"


def _text(text: str) -> str:
    text = _AFTER_SEMICOLON.sub(";'", escaped(text))
    if text and (not (text[0].isascii() and text[0].isalpha()) or _CONVERTED.fullmatch(text)):
        text = "'" + text
    return '"' + text.replace('"', '""') + '"'
