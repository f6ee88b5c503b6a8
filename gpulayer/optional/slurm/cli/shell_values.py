"""Expand a script's words as far as that is possible before it runs. Pure.

A value is a string. What only the running job knows is a marker in it, which starts with NUL; no script contains that.
"""

import re
from collections.abc import Callable, Iterable, Mapping

from gpulayer.core.replica.shell_syntax import Arithmetic, Elements, Node, Output, Text, Variable, Word

UNKNOWN = "\0"
# Unknown, and derived from the rank of the node that runs the script.
RANK = "\0\1"
# Unknown, and different on each node that runs the script, as a random number is.
RANDOM = "\0\2"
# Precedes text that may be something else at run time, such as a value that was assigned in a branch.
DOUBT = "\3"
# Stands for the absolute path of the job's working directory.
WORKDIR = "/\4"
# A value can double in each line.
_CHARACTERS_MAX = 65536

Variables = Mapping[str, list[str]]
"""A plain variable has one element. The arguments of the script or function are the array `@`."""


def unknown_from(values: Iterable[str]) -> str:
    """Return the marker for something that is computed from these values."""
    text = "".join(values)
    if RANK in text:
        return RANK
    if RANDOM in text:
        return RANDOM
    return UNKNOWN


def expand(word: Word, variables: Variables, run: Callable[[list[Node]], str], *, splits: bool = True) -> list[str]:
    """Return the arguments that a word becomes. `run` returns the output of a command substitution."""
    fields: list[str] = []
    is_open = False  # the next text continues the last field
    size = 0
    for part in word:
        values = _values(part, variables, run)
        size += sum(map(len, values)) + len(values)
        if size > _CHARACTERS_MAX:
            return [UNKNOWN]
        is_split = splits and isinstance(part, Variable) and not part.is_quoted
        for place, value in enumerate(re.split(r"\s+", " ".join(values)) if is_split else values):
            is_open = is_open and place == 0
            if is_open:
                fields[-1] += value
            elif value or not is_split:
                fields.append(value)
                is_open = True
    return fields


def _values(
    part: Text | Variable | Output | Arithmetic | Elements, variables: Variables, run: Callable[[list[Node]], str]
) -> list[str]:
    match part:
        case Text(text):
            return [text]
        case Output(body):
            return [run(body)]
        case Arithmetic(source):
            names = set(re.findall(r"[A-Za-z_]\w*", source))
            return [unknown_from(value for name in names for value in variables.get(name, ()))]
        case Elements(words):
            return [value for word in words for value in expand(word, variables, run)]
        case _:
            return _of_variable(part, variables, run)


def _of_variable(variable: Variable, variables: Variables, run: Callable[[list[Node]], str]) -> list[str]:
    name = variable.name
    operator = variable.operator
    values = variables.get("@" if name == "*" else name)
    if re.fullmatch("[1-9]", name):
        arguments = variables["@"]
        place = int(name)
        is_known = UNKNOWN not in "".join(arguments[: place - 1])
        values = (arguments[place - 1 : place] or [""]) if is_known else [UNKNOWN]
    if operator in ("[@]", "[*]") or (name in ("@", "*") and not operator):
        return [UNKNOWN] if values is None else values
    value = UNKNOWN if values is None else "".join(values[:1])
    if operator in ("", "?", ":?"):
        return [value]
    operand = " ".join(expand(variable.operand, variables, run, splits=False))
    if operator not in ("-", ":-", "=", ":="):
        return [unknown_from([value, operand])]
    # A variable that the script has not set may come from the submitting shell.
    return [DOUBT + operand] if values is None else [value or operand]
