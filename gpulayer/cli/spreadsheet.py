"""Write CSV whose text stays text, and whose numbers stay numbers, when a spreadsheet opens it.

Text is quoted. It also gets a leading apostrophe, as OWASP recommends against formula injection, if a spreadsheet would
execute it or convert it. `=1+1`, `007` and `mar-1` get one, and `7b` and `./train.sh` do not.
"""

import re
from collections.abc import Iterable

from gpulayer.model.errors import escaped

_MONTH = (
    "jan(?:uary?)?|feb(?:ruary?)?|mar(?:ch|s)?|apr(?:il)?|ma[yi]|jun[ei]?|jul[yi]?|aug(?:ust)?|sep(?:t|tember)?"
    "|o[ck]t(?:ober)?|nov(?:ember)?|de[cz](?:ember)?"
)
# The start of a formula or of an error such as #N/A, and what a spreadsheet strips before it looks for that.
_SPECIAL_START = re.compile(r"""[-=+@\uff1d\uff0b\uff0d\uff20#'" \\]""")
_CONSTANT = re.compile(r"(?:true|false|inf|infinity|nan) *", re.IGNORECASE)
# Besides digits, these may be part of a number, an amount, a date or a time. Any other letter keeps a text a text.
_NUMERIC_PART = rf"[-+/.,:()%' $\u00a2-\u00a5\u20a0-\u20bf\u5e74\u6708\u65e5]|{_MONTH}|(?<=\d)[et](?=[-+]?\d)|[ap]m?$"
_NUMERIC = re.compile(rf"(?=\D*\d)(?:\d|{_NUMERIC_PART})+", re.IGNORECASE)
# Where the list separator is a semicolon, a spreadsheet begins a cell after one, even between quotes.
_AFTER_SEMICOLON = re.compile(r';(?=[ "]*[-=+@\uff1d\uff0b\uff0d\uff20])')
# A reported truth value is meant as one.
_TRUTH_VALUES = ("true", "false")


def csv_line(cells: Iterable[str | float], *, is_exact: bool = False) -> str:
    """Return one record, with the line ending of RFC 4180. `is_exact` keeps numbers and truth values as they are."""
    return ",".join(_cell(cell, is_exact) for cell in cells) + "\r\n"


def _cell(value: str | float, is_exact: bool) -> str:
    if isinstance(value, str):
        return f'"{value}"' if is_exact and value in _TRUTH_VALUES else _text(value)
    return str(value) if is_exact else _number(value)


def _number(value: float) -> str:
    return str(value) if isinstance(value, int) else f"{value:.9f}"


def _text(text: str) -> str:
    text = _AFTER_SEMICOLON.sub(";'", escaped(text))
    if _SPECIAL_START.match(text) or _CONSTANT.fullmatch(text) or _NUMERIC.fullmatch(text):
        text = "'" + text
    return '"' + text.replace('"', '""') + '"'
