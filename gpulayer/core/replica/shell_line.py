"""List the simple commands in a job's command line.

Used for hints (command_lint.py) and to recognise known programs (programs.py). Commands that cannot be parsed are left
out.
"""

import re
from collections.abc import Sequence
from contextlib import suppress
from functools import lru_cache
from typing import NamedTuple

from gpulayer.core.replica.shell_syntax import (
    Choice,
    Group,
    Loop,
    Node,
    Output,
    Simple,
    Unreadable,
    Word,
    parse,
    unquoted,
)

SHELLS = frozenset(("sh", "bash", "dash", "ash", "zsh", "ksh", "fish"))
# Programs that only start another program.
WRAPPERS = frozenset(("env", "exec", "nohup", "timeout", "nice", "ionice", "stdbuf", "time", "numactl", "taskset"))
# A wrapper's own arguments: options, durations, lists or masks of CPUs, and names of signals or variables.
_WRAPPER_ARGUMENT = r"-.*|[\d.,-]+[smhd]?|0x[0-9a-f]+|[A-Z_0-9]{2,}"
# The text between two operators or parentheses. Those in quotes, in comments and in `2>&1` do not count.
_FRAGMENT = r"""(?s)(?:'[^']*'|"[^"]*"|\\.|(?<!\S)#[^\n]*|[<>]&|[^;&|()\n])+"""
# Limits above anything typed by hand. A command may be 512 KiB, and the daemon parses it after every exit.
_WORDS_MAX = 500
_SCRIPT_CHARACTERS_MAX = 4096
_CHARACTERS_MAX = 16_384


class Step(NamedTuple):
    """One simple command."""

    words: tuple[str, ...]
    """The program and its arguments, without redirections or prefixes such as `exec`, `nohup` and `FOO=1`."""
    before: tuple[str, ...]
    """The prefixes that were removed."""
    is_background: bool = False
    """An `&` follows it, or follows the list that it ends."""

    @property
    def program(self) -> str:
        return base_name(self.words[0]) if self.words else ""


class Line(NamedTuple):
    """A parsed command. Without a shell, it has one step."""

    shell: str
    """The shell's name, such as `sh`, or empty if the program is executed directly."""
    is_interactive: bool
    is_login: bool
    script: str
    steps: tuple[Step, ...]

    @property
    def words(self) -> list[str]:
        return [word for step in self.steps for word in (*step.before, *step.words)]


def read(argv: Sequence[str]) -> Line:
    """Split `sh -c SCRIPT` into steps, even behind a wrapper such as `env`. Any other command is one step."""
    if sum(len(word) for word in argv[:_WORDS_MAX]) > _CHARACTERS_MAX:
        return Line(shell="", is_interactive=False, is_login=False, script="", steps=())
    before, words = _unwrapped(argv[:_WORDS_MAX])
    shell = base_name(words[0]) if words and base_name(words[0]) in SHELLS else ""
    options, script = _options_and_script(words) if shell else ([], None)
    if script is None:
        steps = (Step(words=words, before=before),)
        return Line(shell=shell, is_interactive=False, is_login=False, script="", steps=steps)
    letters = "".join(option for option in options if not option.startswith("--"))
    return Line(
        shell=shell,
        is_interactive="i" in letters,
        is_login="l" in letters or "--login" in options,
        script=script,
        steps=_steps(script),
    )


def base_name(path: str) -> str:
    """Return a program's name. Both `/bin/sh` and `-sh` (a login shell) give `sh`."""
    return path.rsplit("/", 1)[-1].lstrip("-")


def is_assignment(word: str) -> bool:
    """Return whether a word has the form `FOO=1`."""
    name, separator, _ = word.partition("=")
    return bool(separator) and name.isidentifier()


def program_place(words: Sequence[str], wrappers: frozenset[str] = WRAPPERS) -> int:
    """Return the place of the program behind prefixes such as `env A=1` and `timeout 5m`, or else `len(words)`."""
    is_wrapped = False
    for place, word in enumerate(words):
        is_lookup = word == "command" and "".join(words[place + 1 : place + 2]) in ("-v", "-V")
        is_argument = is_wrapped and re.fullmatch(_WRAPPER_ARGUMENT, word)
        if base_name(word) in wrappers and not is_lookup:
            is_wrapped = True
        elif not is_argument and not is_assignment(word):
            return place
    return len(words)


def _options_and_script(words: Sequence[str]) -> tuple[list[str], str | None]:
    options: list[str] = []
    rest = iter(words[1:])
    for word in rest:
        if not word.startswith(("-", "+")):
            return options, None  # a script file
        options.append(word)
        if not word.startswith("--") and "c" in word:
            return options, next(rest, None)
        if word in ("-o", "+o", "-O", "+O"):
            next(rest, None)
    return options, None


def _unwrapped(words: Sequence[str]) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Split words into the prefixes and the command itself."""
    at = program_place(words)
    return tuple(words[:at]), tuple(words[at:])


@lru_cache(maxsize=64)  # every task of a sweep has the same script, and is checked several times
def _steps(script: str) -> tuple[Step, ...]:
    if len(script) > _SCRIPT_CHARACTERS_MAX:
        return ()
    try:
        nodes = parse(script)
    except Unreadable:
        nodes = _readable_fragments(script)
    # The walk goes backwards, and has its own stack because chains of && can nest deeper than Python's.
    steps: list[Step] = []
    precedes_ampersand = False
    while nodes:
        node = nodes.pop()
        if isinstance(node, Group) and node.is_background:
            precedes_ampersand = True
        elif isinstance(node, Simple) and node.words:
            before, words = _unwrapped([unquoted(word) for word in node.words])
            steps.append(Step(words=words, before=before, is_background=precedes_ampersand))
            precedes_ampersand = False
        nodes += _children(node)
    return tuple(reversed(steps))


def _readable_fragments(script: str) -> list[Node]:
    """Parse each command alone. The syntax of fish and zsh differs from that of bash, but their commands do not."""
    nodes: list[Node] = []
    for fragment in re.findall(_FRAGMENT, script):
        with suppress(Unreadable):
            nodes += parse(fragment)
    return nodes


def _children(node: Node) -> list[Node]:
    if isinstance(node, Choice):
        return [*node.test, *node.then, *node.otherwise]
    if isinstance(node, Simple):
        return _substituted(node.words)
    if isinstance(node, Loop):
        return [*_substituted(node.values), *node.body]
    return node.body


def _substituted(words: Sequence[Word]) -> list[Node]:
    substitutions = [part for word in words for part in word if isinstance(part, Output)]
    return [child for each in substitutions for child in each.body]
