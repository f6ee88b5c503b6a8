"""Read the people that an admin names: `alice`, `alice,bob`, or `@class.txt` for a file with one person on each line.

A line has a name, and then `same` if the cluster or a node already knows that very person. The file may come from a
spreadsheet, so it may have a header, quotes, and empty rows and columns. In place of a name, `team:NAME` stands for a
team's members, which the caller has to look up.

ui/class_list.js reads a pasted list by the same rules. tests/files/class_lists.py holds both to one table.
"""

import re
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from gpulayer.files.text import read_text
from gpulayer.model.access.owners import OWNER_PATTERN, USER_PATTERN
from gpulayer.model.access.people import CLASS_MAX
from gpulayer.model.access.team_names import is_team
from gpulayer.model.errors import InvalidRequest

SAME = "same"
PROBLEMS_SHOWN_MAX = 10
_HEADER = re.compile(r"names?|users?|username|login|person|people|students?|e-?mail", re.IGNORECASE)
_SEPARATORS = re.compile(r"[\s\ufeff,;]+")
# A # inside a word starts no comment, or `ann#2` would become `ann`.
_COMMENT = re.compile(r'(^|[\s\ufeff,;])"?#.*')
_HINT = f"give one name on each line, such as alice or `alice {SAME}`; begin any other line with #"


class Listed(NamedTuple):
    name: str
    is_same: bool = False
    place: str = ""
    """Such as `class.txt, line 3`. Empty for a name on the command line."""
    is_from_team: bool = False

    def problem(self, text: str) -> str:
        return f"{self.place}: {text}" if self.place else text


def is_class(arguments: Sequence[str]) -> bool:
    """Return whether the arguments are more than one plain name. No name has a comma, or begins with @."""
    return len(arguments) != 1 or arguments[0].startswith("@") or "," in arguments[0] or is_team(arguments[0])


def people_in(arguments: Sequence[str], *, takes_tokens: bool = False) -> list[Listed]:
    """Return each person once. Raises InvalidRequest with every line that is wrong."""
    listed: list[Listed] = []
    problems: list[str] = []
    for argument in arguments:
        if argument.startswith("@"):
            path = argument[1:]
            listed += _rows(read_text(path, "the list of people"), path, problems)
        else:
            listed += [Listed(name.strip()) for name in argument.split(",") if name.strip()]
    problems += _problems_of_names(listed, OWNER_PATTERN if takes_tokens else USER_PATTERN)
    if problems:
        raise InvalidRequest(nothing_changed(problems), hint=_HINT)
    if not 0 < len(listed) <= CLASS_MAX:
        raise InvalidRequest(f"the list has {len(listed)} people", hint=f"name between 1 and {CLASS_MAX} at once")
    return listed


def nothing_changed(problems: Sequence[str]) -> str:
    more = len(problems) - PROBLEMS_SHOWN_MAX
    rest = f"; and {more} more" if more > 0 else ""
    return "nothing was changed: " + "; ".join(problems[:PROBLEMS_SHOWN_MAX]) + rest


def _rows(text: str, path: str, problems: list[str]) -> Iterator[Listed]:
    is_first = True
    for number, line in enumerate(text.removesuffix("\x1a").split("\n"), 1):
        cells = [cell.strip("\"'") for cell in _SEPARATORS.split(_COMMENT.sub("", line))]
        cells = [cell for cell in cells if cell]
        if not cells or cells == ["sep="]:  # Excel's declaration of the separator
            continue
        is_header = is_first and _HEADER.fullmatch(cells[0])
        is_first = False
        if is_header:
            continue
        name, *rest = cells
        row = Listed(name, is_same=bool(rest), place=f"{path}, line {number}")
        if name.lower() == SAME:
            problems.append(row.problem(f"the name is missing before `{SAME}`"))
        elif name.startswith("gpl_"):  # the names are checked in a URL, where a secret must not be
            problems.append(row.problem("this is a token, not a name"))
        elif [word.lower() for word in rest] in ([], [SAME]):
            yield row
        else:  # the line is not quoted, because the file may be a list of tokens
            problems.append(row.problem(f"it has several words or columns, but only `{SAME}` may follow the name"))


def _problems_of_names(listed: Sequence[Listed], pattern: re.Pattern[str]) -> Iterator[str]:
    seen: set[str] = set()
    for person in listed:
        if not pattern.fullmatch(person.name) and not is_team(person.name):
            yield person.problem(f"{person.name!r:.24} is not a name of ASCII letters, digits and _.@-")
        elif person.name.lower() in seen:
            yield person.problem(f"{person.name} is listed twice")
        seen.add(person.name.lower())
