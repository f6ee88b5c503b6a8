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


def csv_line(cells: Iterable[str | float], *, is_exact: bool = False) -> str:
    """Return one record, with the line ending of RFC 4180. Numbers get 9 decimals, unless `is_exact`."""
    number = str if is_exact else _number
    return ",".join(_text(cell) if isinstance(cell, str) else number(cell) for cell in cells) + "\r\n"


def _number(value: float) -> str:
    return str(value) if isinstance(value, int) else f"{value:.9f}"


def _text(text: str) -> str:
    text = _AFTER_SEMICOLON.sub(";'", escaped(text))
    if text and (not (text[0].isascii() and text[0].isalpha()) or _CONVERTED.fullmatch(text)):
        text = "'" + text
    return '"' + text.replace('"', '""') + '"'
