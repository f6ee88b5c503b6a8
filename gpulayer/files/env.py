"""Read env files with python-dotenv's parser, and report the input that the library would skip or blank.

Errors name the line and the variable, but never a value. A line that cannot be parsed is not quoted at all, because it
may be a part of a secret. Unlike the library, and like a shell, single quotes prevent expansion.
"""

import re
from collections.abc import Mapping
from io import StringIO

from dotenv.parser import parse_stream
from dotenv.variables import Variable, parse_variables

from gpulayer.files.text import read_text
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.jobs.limits import STRING_BYTES_MAX

_NAME = r"[A-Za-z_][A-Za-z0-9_]*"
_KEEP_LITERAL = "single quotes around the value keep a $ literal"


def read_env_file(path: str, earlier: Mapping[str, str], shell: Mapping[str, str]) -> dict[str, str]:
    """Return `earlier` with the file's variables added. A name alone on a line takes its value from `shell`."""
    variables = dict(earlier)
    for name, value, (source, first_line), is_invalid in parse_stream(StringIO(read_text(path, "env-file"))):
        # A statement's source starts with the blank lines before it.
        line = first_line + source.count("\n", 0, len(source) - len(source.lstrip()))
        where = f"env-file {path}, line {line}"
        if is_invalid or (name is not None and (not name.isprintable() or set(name) & set(' "=\u201c\u201d'))):
            raise InvalidRequest(f"{where}: expected NAME=VALUE", hint="check the name, and that every quote is closed")
        if name is None:
            continue
        if _exports_several(source):
            raise InvalidRequest(
                f"{where}: one export sets several variables",
                hint="write one NAME=VALUE per line, or quote a value that has spaces",
            )
        if value is None:
            if name not in shell:
                raise InvalidRequest(
                    f"{where}: the line has no =, and names no variable of this shell",
                    hint="export the variable in this shell, or write NAME=VALUE; quote a value of several lines",
                )
            variables[name] = shell[name]
        elif source.partition("=")[2].lstrip().startswith("'"):
            variables[name] = value
        else:
            variables[name] = _expanded(value, variables, shell, f"{where}: {name}")
    return variables


def _exports_several(statement: str) -> bool:
    """Recognize `export A=1 B=2`, which python-dotenv reads as one variable with the value `1 B=2`."""
    return re.match(rf"\s*export[ \t]+{_NAME}=[^\s'\"#]*[ \t]+{_NAME}=", statement) is not None


def _expanded(value: str, variables: Mapping[str, str], shell: Mapping[str, str], what: str) -> str:
    """Expand `${NAME}` and `${NAME:-default}`. The shell's variables are not used: they may be wrong on the node."""
    text = ""
    for atom in parse_variables(value):
        if isinstance(atom, Variable):
            _check_reference(atom, variables, shell, what)
            _check_literal(atom.default or "", variables, shell, what)
            text += variables.get(atom.name) or atom.default or ""
        else:
            _check_literal(atom.resolve({}), variables, shell, what)
            text += atom.resolve({})
        if len(text) > STRING_BYTES_MAX:
            raise InvalidRequest(f"{what} is longer than 128 KiB", hint="put the value into a file and pass its path")
    return text


def _check_reference(atom: Variable, variables: Mapping[str, str], shell: Mapping[str, str], what: str) -> None:
    if atom.name in variables:
        return
    if not re.fullmatch(_NAME, atom.name):
        raise _unsupported(what)
    if atom.default is None or atom.name in shell:
        raise InvalidRequest(
            f"{what} uses ${{{atom.name}}}, which no earlier line sets",
            hint=f"set it above, or put {atom.name} alone on a line to take it from this shell; {_KEEP_LITERAL}",
        )


def _check_literal(text: str, variables: Mapping[str, str], shell: Mapping[str, str], what: str) -> None:
    """Refuse text that a shell would expand and python-dotenv would not."""
    if "${" in text:
        raise _unsupported(what)
    for name in re.findall(rf"\$({_NAME})", text):
        if name in variables or name in shell:
            source = "" if name in variables else f", and put {name} alone on an earlier line"
            raise InvalidRequest(
                f"{what} uses ${name}, which is not expanded without braces",
                hint=f"write ${{{name}}}{source}; {_KEEP_LITERAL}",
            )


def _unsupported(what: str) -> InvalidRequest:
    return InvalidRequest(
        f"{what} has an unsupported ${{…}} expression", hint=f"use ${{NAME}} or ${{NAME:-default}}; {_KEEP_LITERAL}"
    )
