"""Find the error in the output of a failed run, and name the next step. Pure.

The last lines rarely have it. vLLM ends with "See root cause above", torchrun with a summary of its ranks, and
llama-server with its usage or its clean-up.
"""

import re
from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

from gpulayer.core.replica.causes import (
    CAUSES,
    DRIVER_ERROR,
    NO_GPU,
    OF_ANY_BUILD,
    REPEATED_START,
    Cause,
    of_older_build,
)
from gpulayer.model.reasons.containers import IMAGE_FAILURES
from gpulayer.model.reasons.exits import EXIT_NONZERO, EXIT_ZERO, OUT_OF_MEMORY, SIGNAL
from gpulayer.model.reasons.files import DISK_FULL, SANDBOX_FULL
from gpulayer.model.reasons.gpus import GPU_BROKEN
from gpulayer.model.reasons.health import NEVER_READY
from gpulayer.model.reasons.kind import codes_of
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.serving.conda_title import title_in
from gpulayer.model.serving.fallback import BuildFault
from gpulayer.model.terminal_text import abridged

# Eight workers may each print a traceback after the error.
SEARCHED_LINES = 1000
LINES_MAX = 6
LINE_CHARS_MAX = 600
# No pattern sees more of a line, including its logger's prefix.
_SEARCHED_CHARS_MAX = 1000
# Without a line that looks like an error, this many of the last ones are shown.
LAST_LINES = 12

_ESCAPE = r"\x1b\[[0-9;?]*[A-Za-z]"
_PREFIX = re.compile(
    r"^(?:\(\S+ pid=\d+\) ?)*"  # vLLM's process: (EngineCore pid=7)
    r"(?:[A-Z]+ \d\d-\d\d [0-9:.]+ \[?\S+\] ?"  # vLLM's logger: ERROR 01-31 12:00:00 [core.py:1811]
    r"|\[\d{4}-[^]]*\] "  # SGLang's: [2026-01-31 12:00:00 TP0]
    r"|\d+(?:\.\d+){3} )?"  # llama.cpp's: 0.00.008.932
    r"(?:\[rank\d+\]: )?"  # PyTorch's
)
_ERROR = re.compile(
    r"^[\w.]*(?:Error|Exception|Failed|OutOfResources)(?::|$)"  # the end of a traceback
    r"|[]|:)] +[\w.]*[a-zS]Error: "  # the same after a launcher's prefix
    r"|^\s*Value error, "  # pydantic's details
    r"|^(?:[\w .-]{1,40}: )?error\b"  # a parser of arguments
    r"|^E \S"  # llama.cpp's level
    r"|^│ \S.* │$"  # the box that Typer draws around an error of the transformers engine
    r"|: (?:command )?not found$"  # a shell
    r"|^\s*what\(\): |^Fatal Python error"  # an abort
    r"|Watchdog caught collective| NCCL WARN |^nccl\w+Error"
    r"|: fatal error: |^(?:nvcc|ptxas\S*) fatal|^LLVM ERROR: "  # compilers
    r"|error while loading shared libraries"
    r"|^CUDA error|^ERROR: Unexpected bus error"
    r"|terminated with exception|Assertion `.{0,600}` failed|died unexpectedly|^Duplicate GPU"
    r"|exitcode ?: -[679]\b|exitcode ?: -11\b"  # torchrun, about a rank that a signal has ended
)
# Without any of the above, the last lines with these words are the best guess.
_POSSIBLE_ERROR = re.compile(r"(?i)\b(?:error|failed|fail|fatal)\b|\wError\b|Segmentation fault|SIGBUS")
# These only point to an earlier error.
_CONSEQUENCE = re.compile(
    r"See root cause above|WorkerProc initialization failed|exiting due to model loading error|ChildFailedError"
)
# vLLM logs the tracebacks of optional imports, and goes on.
_HARMLESS = re.compile(r"\b(?:WARNING|INFO|DEBUG)\S{0,20} \S{0,20}\d\d-\d\d [0-9:.]+")
# The ends of a run that the program has brought about, unlike a limit, a taken port or a lost device.
_OWN_FAILURES = codes_of(EXIT_NONZERO, EXIT_ZERO, SIGNAL, NEVER_READY)
_OF_THE_HOST = codes_of(DISK_FULL, SANDBOX_FULL, OUT_OF_MEMORY, GPU_BROKEN)
# The kernel kills for lack of memory, and a shutdown or a person terminates.
_FROM_OUTSIDE = re.compile(r"SIG(?:KILL|TERM|INT|HUP)\b|code (?:137|143)\b")


class StartError(NamedTuple):
    lines: list[str]
    cause: Cause | None


def start_error(output: Sequence[str]) -> StartError:
    """`output` has the last lines of the failed run."""
    errors = _errors_in(output)
    title = title_in(output)
    for cause in (*of_older_build(title), *CAUSES) if title else CAUSES:
        if matching := [each for each in errors if re.search(cause.pattern, each, re.IGNORECASE)]:
            # The first error may say more than the known one.
            return StartError(list(dict.fromkeys([errors[0], *matching]))[:LINES_MAX], cause)
    lines = [plain for each in output if (plain := plain_line(each)).strip()]
    # The first errors cause the later ones.
    return StartError(errors[:LINES_MAX] or lines[-LAST_LINES:], None)


def build_fault(cause: Cause | None, end: Reason) -> BuildFault | None:
    """Return why a model should try its next build after a failed first start, or None if that would not help."""
    if cause in OF_ANY_BUILD or end.code in _OF_THE_HOST:
        return None
    if end.code in IMAGE_FAILURES:
        is_disk_full = any(re.search(known.pattern, end.text, re.IGNORECASE) for known in OF_ANY_BUILD)
        return None if is_disk_full else BuildFault("the node cannot pull or run it")
    if cause is not None and cause.fault is not None:
        return cause.fault
    if end.code in _OWN_FAILURES and not _FROM_OUTSIDE.search(end.text):
        return BuildFault("it did not start")
    return None


def _errors_in(output: Sequence[str]) -> list[str]:
    # If a start was repeated, its first errors may be only those of the fork.
    output = output[max((at + 1 for at, line in enumerate(output) if line.endswith(REPEATED_START)), default=0) :]
    serious = [each for each in map(_last_state, output) if not (_HARMLESS.search(each) or _CONSEQUENCE.search(each))]
    lines = [plain for plain in map(plain_line, serious) if plain.strip()]
    # NCCL gives its reason on the line after "Last error:".
    found = [line for before, line in pairwise(["", *lines]) if _ERROR.search(line) or before.endswith(" error:")]
    if not found:
        found = [plain for plain in lines if _POSSIBLE_ERROR.search(plain)][-LINES_MAX:]
    return list(dict.fromkeys(each.strip("│ ") for each in found))


def with_errors(output: Sequence[str], count: int) -> list[str]:
    """Return up to `count` lines: the errors that the end of the output lacks, and then that end."""
    if not _errors_in(output[:-count]):
        return list(output[-count:])
    errors = start_error(output).lines

    def lacking(end: Sequence[str]) -> list[str]:
        shown = [plain_line(each) for each in end]
        return [each for each in errors if not any(each in line for line in shown)][:LINES_MAX]

    if not lacking(output[-count:]):
        return list(output[-count:])
    end = output[-(count - LINES_MAX - 1) :]
    return [*lacking(end), "[…]", *end]


def next_step(output: Sequence[str], *, is_model: bool) -> str:
    """Return the advice for the error in a run's output, or an empty string."""
    cause = start_error(output).cause
    return "" if cause is None else cause.step_for(is_model=is_model)


def has_driver_error(output: str) -> bool:
    return re.search(f"{DRIVER_ERROR}|{NO_GPU}", output) is not None


def plain_line(line: str) -> str:
    """Return a line without its colours, its logger's prefix, and the earlier states of a progress bar."""
    return _PREFIX.sub("", _last_state(line).expandtabs())[:LINE_CHARS_MAX]


def _last_state(line: str) -> str:
    uncoloured = re.sub(_ESCAPE, "", abridged(line, 2 * _SEARCHED_CHARS_MAX))
    return uncoloured.rstrip("\r").rpartition("\r")[2][:_SEARCHED_CHARS_MAX]
