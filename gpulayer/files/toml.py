"""Read job and configuration files, and detect keys that were appended below a table by mistake."""

import re
import tomllib
from collections.abc import Container, Iterator, Sequence
from itertools import takewhile
from operator import eq
from typing import Any, NamedTuple

from gpulayer.files.text import read_text
from gpulayer.model.errors import InvalidRequest

# Characters that word processors and web pages substitute, and that look correct in an editor.
_LOOKALIKES = (
    ("\u2018\u2019\u201c\u201d\u201e", "the line has typographic quotes; replace them with \" or '"),
    ("\xa0\u2009\u200b\u202f\ufeff", "the line has a no-break space or an invisible character; retype it"),
    ("`", "if the line is a Markdown fence, remove it and the closing one"),
    ("\\", "if the line has a literal backslash, double it or use single quotes"),
)
# tomllib's time and memory grow with the square of a key's parts. A job file needs four.
KEY_PARTS_MAX = 32
# A string or a comment. Each kind also matches if it is never closed, so no text is read twice.
_QUOTED = re.compile(
    r'''"""(?:[^"\\]|\\[\s\S]|"(?!""))*+"{0,5}'''
    r"|'''(?:[^']|'(?!''))*+'{0,5}"
    r"""|"(?:[^"\\\n]|\\.)*+"?|'[^'\n]*'?|#.*"""
)


class _WrittenFloat(float):
    """A float whose `str` is its spelling in the file, so that the version 3.10 does not become 3.1."""

    def __init__(self, text: str) -> None:
        self._text = text

    def __str__(self) -> str:
        return self._text


class Misplaced(NamedTuple):
    """A top-level key that stands below a table's header."""

    table: str
    key: str
    header: str

    @property
    def problem(self) -> str:
        return f"{self.key} is below {self.header}, so it belongs to that table"

    @property
    def hint(self) -> str:
        others = "the job's other tables" if "." in self.header else "every other table"
        move = f"move {self.key} above {self.header} and {others}"
        if self.table in ("env", "labels", "label", "volumes"):
            return f'{move}; if it does belong there, use an inline table: {self.table} = {{ {self.key} = "…" }}'
        return move


class TomlFile(NamedTuple):
    text: str
    table: dict[str, Any]

    def misplaced(self, table: str, top_level: Container[str]) -> Iterator[Misplaced]:
        """Yield the keys below `[table]` or `[[table]]` that are top-level keys. An inline table is unambiguous."""
        header = re.search(rf"^[ \t]*(\[\[?[ \t]*{table}[ \t]*\]\]?)", self.text, re.MULTILINE)
        value = self.table.get(table)
        for each in value if isinstance(value, list) else [value]:
            if header is not None and isinstance(each, dict):
                yield from (Misplaced(table, key, header[1]) for key in each if key.replace("-", "_") in top_level)


def read_toml(path: str, what: str) -> TomlFile:
    """Parse a file. Raises InvalidRequest with the line, but without its content."""
    return parse_toml(path, read_text(path, what))


def parse_toml(path: str, text: str) -> TomlFile:
    _check_keys(path, text)
    try:
        return TomlFile(text, tomllib.loads(text, parse_float=_WrittenFloat))
    except (ValueError, RecursionError) as error:
        raise InvalidRequest(f"{path} is not valid TOML: {error}", hint=_hint(text, error)) from error


def _check_keys(path: str, text: str) -> None:
    unquoted = _QUOTED.sub(lambda found: "\n" * found[0].count("\n"), text)
    for number, line in enumerate(unquoted.split("\n"), 1):
        # A value has at most one dot, so the others belong to a key.
        if any(each.count(".") >= KEY_PARTS_MAX for each in re.split("[=,]", line)):
            problem = f"{path}, line {number} has a key of more than {KEY_PARTS_MAX} parts"
            raise InvalidRequest(problem, hint="if the dots are part of a name or a text, put it in quotes")


def _hint(text: str, error: Exception) -> str:
    line = text.split("\n")[error.lineno - 1] if isinstance(error, tomllib.TOMLDecodeError) else ""
    return next((hint for chars, hint in _LOOKALIKES if set(chars) & set(line)), "fix that line")


def scalar_text(value: object, what: str, field: str | None = None) -> str:
    """Return a string, number or boolean as text. The error omits the value, which may be a secret."""
    if isinstance(value, bool):
        return str(value).lower()
    if not isinstance(value, str | int | float):
        raise InvalidRequest(f"{what} is not a string or a number", hint="put the value in quotes", field=field or what)
    return str(value)


_KEY = r"""(?:[\w-]+|"(?:[^"\\\n]|\\.)*"|'[^'\n]*')"""
_DOTTED = rf"{_KEY}(?:[ \t]*\.[ \t]*{_KEY})*"
# A header or a key at the start of a line; or a string or a comment, whose content is then skipped.
_TOKEN = re.compile(
    rf"^[ \t]*(?:\[\[?[ \t]*(?P<table>{_DOTTED})[ \t]*\]\]?[ \t]*(?=#|\r?$)|(?P<key>{_DOTTED})[ \t]*=)"
    rf"|{_QUOTED.pattern}",
    re.MULTILINE,
)


def has_header(text: str, path: Sequence[str]) -> bool:
    """Return whether a valid file opens a table with a header, rather than inline or with dotted keys."""
    headers = (token["table"] for token in _TOKEN.finditer(text) if token["table"])
    return any([each.strip("\"'") for each in re.findall(_KEY, header)] == list(path) for header in headers)


def line_of(text: str, path: Sequence[str]) -> int:
    """Return the first line of a valid file that defines as much of a key's path as any. - and _ are alike."""
    table = list[str]()
    best = (0, 0)
    wanted = [each.replace("-", "_") for each in path]
    for token in _TOKEN.finditer(text):
        if (written := token["table"] or token["key"]) is not None:
            parts = [each.strip("\"'").replace("-", "_") for each in re.findall(_KEY, written)]
            table = parts if token["table"] else table
            found = parts if token["table"] else table + parts
            if (common := sum(takewhile(bool, map(eq, found, wanted, strict=False)))) > best[0]:
                best = common, token.start()
    return text.count("\n", 0, best[1]) + 1
