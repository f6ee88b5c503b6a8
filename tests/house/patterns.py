"""Find the regular expressions of gpulayer/, and the texts on which their time grows faster than their input.

`python -m tests.house.patterns` prints each such expression with its text.
"""

import ast
import gc
import importlib
import os
import random
import re
import signal
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path
from re import _parser
from typing import NamedTuple

import gpulayer

ROOT = Path(gpulayer.__file__).parent
# The position of the flags among the arguments of each function.
_FUNCTIONS = dict(compile=1, match=2, fullmatch=2, search=2, findall=2, finditer=2, split=3, sub=4, subn=4)
# How these modules apply the patterns that they keep in tables or pass around. All others are taken to search.
_METHODS = {
    "core/replica/command_lint.py": "match",
    "core/replica/programs.py": "match",
    "core/replica/shell_syntax.py": "match",
    "model/trees/weights.py": "fullmatch",
    "model/units.py": "fullmatch",
    "optional/slurm/cli/values.py": "fullmatch",
    "runners/slurm_job/step_options.py": "fullmatch",
}
_CHARACTERS = "a0A \n.-_/:=,\"'\\$[({<)@#\t\x1bé"
_ENDINGS = ("\0", "\n\0")
LENGTHS = (200, 800, 3200, 12_800)
GROWTH = 8
# Linear time grows 8 times and quadratic time 64 times. Load changes CPU time by far less than either margin.
TIME_GROWTH_MAX = 24
# A text that takes less is not compared with a longer one. Quadratic time on the longest is far above this.
MEASURABLE_SECONDS = 0.001
# No linear pattern takes a hundredth of this for a short text.
ABORT_SECONDS = 0.2


class Use(NamedTuple):
    path: str
    line: int
    pattern: re.Pattern
    method: str
    """`match`, `fullmatch`, or `findall` for every method that tries each position."""


class Text(NamedTuple):
    start: str
    repeated: str
    end: str

    def of_length(self, chars: int) -> str:
        return self.start + self.repeated * (chars // len(self.repeated)) + self.end


@cache
def uses() -> list[Use]:
    """Return the patterns in calls of `re`, and the other raw strings, which tables of patterns consist of."""
    sources = {path: path.read_text() for path in sorted(ROOT.rglob("*.py"))}
    methods = defaultdict(set)
    for path, source in sources.items():
        for name, method in re.findall(rf"\b([A-Z_][A-Z_0-9]+)\.({'|'.join(_FUNCTIONS)})\b", source):
            methods[path if name.startswith("_") else None, name].add(method)
    found = []
    raw_strings = []
    for path, source in sources.items():
        if re.search(r"""\bimport re\b|\br[fb]?["']""", source):
            tree = ast.parse(source)
            found += _calls(path, tree, methods)
            raw_strings += _raw_strings(path, tree, source.encode().splitlines())
    # A raw string that is part of a called pattern is tested there.
    called = "\0".join(_source_of(each) for each in found)
    return found + [each for each in raw_strings if _source_of(each) not in called]


def _source_of(use: Use) -> str:
    return os.fsdecode(use.pattern.pattern)


def _calls(path: Path, tree: ast.Module, methods: dict[tuple[Path | None, str], set[str]]) -> Iterator[Use]:
    names = {}
    for node in ast.walk(tree):
        match node:
            case ast.Assign(targets=[ast.Name(name)], value=value) | ast.AnnAssign(target=ast.Name(name), value=value):
                names[value] = name
            case ast.Call(func=ast.Attribute(ast.Name("re"), function)) if function in _FUNCTIONS:
                flags = [
                    *node.args[_FUNCTIONS[function] :],
                    *(each.value for each in node.keywords if each.arg == "flags"),
                ]
                # A pattern that is not known before the call comes from a table, whose raw strings are tested.
                with suppress(AttributeError, KeyError, TypeError):
                    pattern = re.compile(*(_evaluated(each, path) for each in (node.args[0], *flags)))
                    name = names.get(node, "")
                    used = methods.get((path if name.startswith("_") else None, name), {_usual_method(path)})
                    used = used if function == "compile" else {function}
                    for method in sorted({each if each.endswith("match") else "findall" for each in used}):
                        yield Use(str(path.relative_to(ROOT)), node.lineno, pattern, method)


def _usual_method(path: Path) -> str:
    return _METHODS.get(str(path.relative_to(ROOT)), "findall")


class _Names(dict):
    """The globals of a module. Any other name is a local variable, for which a word stands in."""

    def __init__(self, path: Path) -> None:
        super().__init__(re=re)
        self._module = ".".join(path.relative_to(ROOT.parent).with_suffix("").parts)

    def __missing__(self, name: str) -> object:
        module = vars(importlib.import_module(self._module))
        return module.get(name, module["__builtins__"].get(name, "word"))


def _evaluated(node: ast.expr, path: Path) -> object:
    code = compile(ast.Expression(node), path, "eval")
    names = _Names(path)
    return eval(
        code, {name: names[name] for name in {each.id for each in ast.walk(node) if isinstance(each, ast.Name)}}
    )


def _raw_strings(path: Path, tree: ast.Module, lines: list[bytes]) -> Iterator[Use]:
    docstrings = {node.value for node in ast.walk(tree) if isinstance(node, ast.Expr)}
    parts = {each for node in ast.walk(tree) if isinstance(node, ast.JoinedStr) for each in node.values}
    for node in ast.walk(tree):
        is_text = isinstance(node, ast.Constant | ast.JoinedStr) and node not in docstrings and node not in parts
        if is_text and lines[node.lineno - 1].startswith((b'r"', b"r'", b"rf", b"rb"), node.col_offset):
            with suppress(re.error, AttributeError, KeyError, TypeError, ValueError):
                pattern = re.compile(_evaluated(node, path))
                yield Use(str(path.relative_to(ROOT)), node.lineno, pattern, _usual_method(path))


def texts_for(pattern: re.Pattern, rng: random.Random, samples: int) -> list[Text]:
    """Return texts that lead to each long repetition of a pattern, go round in it, and then do not match."""
    found = set()
    for _ in range(samples):
        loops = []
        _sample(_parser.parse(pattern.pattern, pattern.flags), "", rng, loops)
        for start, body in loops:
            # The second kind makes a search begin again and again.
            found |= {Text(start, body, end) for end in _ENDINGS if body}
            found |= {Text("", start + body + gap, "\0") for gap in ("", " ", rng.choice(_CHARACTERS)) if start + body}
    return sorted(found)


def _sample(items, before: str, rng: random.Random, loops: list[tuple[str, str]]) -> str:
    """Return a text that `items` roughly match. Add to `loops` the way to each repetition, and one round of it."""
    text = ""
    for operation, argument in items:
        match str(operation):
            case "LITERAL":
                text += chr(argument)
            case "ANY" | "IN" | "NOT_LITERAL":
                text += rng.choice(_members(str(operation), tuple(argument) if str(operation) == "IN" else argument))
            case "BRANCH":
                text += rng.choice([_sample(each, before + text, rng, loops) for each in argument[1]])
            case "SUBPATTERN":
                text += _sample(argument[-1], before + text, rng, loops)
            case "ATOMIC_GROUP":
                text += _sample(argument, before + text, rng, loops)
            case "ASSERT" | "ASSERT_NOT":
                _sample(argument[1], before + text, rng, loops)
            case "MAX_REPEAT" | "MIN_REPEAT" | "POSSESSIVE_REPEAT":
                least, most, body = argument
                once = _sample(body, before + text, rng, loops)
                if most == _parser.MAXREPEAT:
                    loops.append((before + text, once))
                text += once * max(least, rng.randrange(2))
    return text


@cache
def _members(operation: str, argument) -> list[str]:
    """Return some characters of a class."""
    state = _parser.State()
    item = (getattr(_parser, operation), list(argument) if operation == "IN" else argument)
    one = re._compiler.compile(_parser.SubPattern(state, [item]))
    return list(filter(one.match, _CHARACTERS)) or list(filter(one.match, map(chr, range(0x2600))))[:4] or ["a"]


def slow_text(use: Use, seed: int, samples: int) -> Text | None:
    """Return a text on which a pattern's time is not linear, if one is found."""
    return next((text for text in texts_for(use.pattern, random.Random(seed), samples) if _is_slow(use, text)), None)


def is_quick_up_to(use: Use, chars: int, seed: int, samples: int) -> bool:
    """Return whether a pattern, which need not be linear, is harmless on texts of a bounded length."""
    texts = texts_for(use.pattern, random.Random(seed), samples)
    return all(_seconds(use, text.of_length(chars)) < ABORT_SECONDS for text in texts)


def _is_slow(use: Use, text: Text) -> bool:
    for chars in LENGTHS:
        is_measurable = _seconds(use, text.of_length(chars)) > MEASURABLE_SECONDS
        # One measurement may include a page fault or a collection of garbage, but three in a row do not.
        if is_measurable and all(_grows_too_fast(use, text, chars) for _ in range(3)):
            return True
    return False


def _grows_too_fast(use: Use, text: Text, chars: int) -> bool:
    short = _seconds(use, text.of_length(chars))
    allowed = TIME_GROWTH_MAX * max(short, MEASURABLE_SECONDS)
    return short >= ABORT_SECONDS or _seconds(use, text.of_length(chars * GROWTH), allowed) >= allowed


def _seconds(use: Use, text: str, seconds_max: float = ABORT_SECONDS) -> float:
    """Return the CPU time of one call, which a timer ends after `seconds_max`."""
    subject = text if isinstance(use.pattern.pattern, str) else text.encode("latin-1", "replace")
    previous = signal.signal(signal.SIGVTALRM, _abort)
    gc.disable()  # the timer's exception would get lost in a finalizer, or in hypothesis's callback
    began = time.thread_time()
    try:
        signal.setitimer(signal.ITIMER_VIRTUAL, seconds_max)
        getattr(use.pattern, use.method)(subject)
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
    except TimeoutError:
        return seconds_max
    finally:
        signal.signal(signal.SIGVTALRM, previous)
        gc.enable()
    return time.thread_time() - began


def _abort(*_: object) -> None:
    raise TimeoutError


if __name__ == "__main__":
    for each in uses():
        if slow := slow_text(each, seed=0, samples=12):
            print(f"{each.path}:{each.line} {each.method} {tuple(slow)} {each.pattern.pattern!r:.400}", flush=True)
