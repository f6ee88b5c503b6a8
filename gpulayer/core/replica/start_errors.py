"""Find the error in the output of an inference engine that has failed to start, and name the next step. Pure.

The last lines rarely have it. vLLM ends with "See root cause above", and llama-server with its usage or its clean-up.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import NamedTuple

LINES_MAX = 6
LINE_CHARS_MAX = 600
# Without a line that looks like an error, this many of the last ones are shown.
LAST_LINES = 12

_ESCAPE = r"\x1b\[[0-9;?]*[A-Za-z]"
_PREFIX = re.compile(
    r"^(?:\(\S+ pid=\d+\) ?)*"  # vLLM's process: (EngineCore pid=7)
    r"(?:[A-Z]+ \d\d-\d\d [0-9:.]+ \[\S+\] ?"  # vLLM's logger: ERROR 01-31 12:00:00 [core.py:1811]
    r"|\[\d{4}-[^]]*\] "  # SGLang's: [2026-01-31 12:00:00 TP0]
    r"|\d+(?:\.\d+){3} )?"  # llama.cpp's: 0.00.008.932
    r"(?:\[rank\d+\]: )?"  # PyTorch's
)
_ERROR = re.compile(
    r"^[\w.]*(?:Error|Exception)(?::|$)"  # the end of a traceback
    r"|^\s+Value error, "  # pydantic's details
    r"|^(?:[\w .-]{1,40}: )?error\b"  # a parser of arguments
    r"|^E \S"  # llama.cpp's level
    r"|^│ \S.* │$"  # the box that Typer draws around an error of the transformers engine
    r"|: (?:command )?not found$"  # a shell
)
# These only point to an earlier error.
_CONSEQUENCE = re.compile(r"See root cause above|WorkerProc initialization failed|exiting due to model loading error")


class Cause(NamedTuple):
    pattern: str
    step: str
    is_of_request: bool
    """The start would fail in the same way on any node that the plan allows."""


_CAUSES = (
    Cause(
        r"unrecognized arguments|error: argument |ambiguous option|error: invalid argument|while handling argument"
        r"|No such option|Invalid value for|unexpected extra argument",
        "correct the engine's arguments after --",
        is_of_request=True,
    ),
    Cause(
        r"trust.remote.code",
        "the model needs its own code; if you trust that, add -- --trust-remote-code",
        is_of_request=True,
    ),
    Cause(
        r"Free memory on device",
        "another process uses the GPU's memory; end it, or choose another --node",
        is_of_request=False,
    ),
    Cause(
        r"out of memory|OutOfMemoryError|No available memory for the cache|KV cache is needed|Not enough memory"
        r"|failed to allocate",
        "give the model more --gpus, or pass the engine a shorter context after --",
        is_of_request=True,
    ),
    Cause(
        r"driver on your system is too old|driver version is insufficient|no kernel image is available"
        r"|Failed to find C compiler|Python\.h",
        "run gpulayer doctor on the node, which names what the engine lacks",
        is_of_request=False,
    ),
    Cause(
        r"unknown model architecture|architectures .* are not supported|does not recognize this architecture",
        "this version of the engine does not know the model; choose another --engine or --image",
        is_of_request=True,
    ),
)


class StartError(NamedTuple):
    lines: list[str]
    cause: Cause | None


def start_error(output: Sequence[str]) -> StartError:
    """`output` has the last lines of the failed run."""
    lines = [plain for each in output if (plain := plain_line(each)).strip()]
    errors = [each.strip("│ ") for each in lines if _ERROR.search(each)]
    errors = list(dict.fromkeys(each for each in errors if not _CONSEQUENCE.search(each)))
    for cause in _CAUSES:
        if matching := [each for each in errors if re.search(cause.pattern, each, re.IGNORECASE)]:
            return StartError(matching[:LINES_MAX], cause)
    # The first errors cause the later ones.
    return StartError(errors[:LINES_MAX] or lines[-LAST_LINES:], None)


def plain_line(line: str) -> str:
    """Return a line without its colours, its logger's prefix, and the earlier states of a progress bar."""
    shown = re.sub(_ESCAPE, "", line).rstrip("\r").rpartition("\r")[2]
    return _PREFIX.sub("", shown.expandtabs())[:LINE_CHARS_MAX]
