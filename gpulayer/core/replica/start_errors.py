"""Find the error in the output of a failed run, and name the next step. Pure.

The last lines rarely have it. vLLM ends with "See root cause above", torchrun with a summary of its ranks, and
llama-server with its usage or its clean-up.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import NamedTuple

# Eight workers may each print a traceback after the error.
SEARCHED_LINES = 1000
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
    r"|^\s*Value error, "  # pydantic's details
    r"|^(?:[\w .-]{1,40}: )?error\b"  # a parser of arguments
    r"|^E \S"  # llama.cpp's level
    r"|^│ \S.* │$"  # the box that Typer draws around an error of the transformers engine
    r"|: (?:command )?not found$"  # a shell
    r"|^\s*what\(\): |^Fatal Python error"  # an abort
    r"|Watchdog caught collective| NCCL WARN "
)
# These only point to an earlier error.
_CONSEQUENCE = re.compile(
    r"See root cause above|WorkerProc initialization failed|exiting due to model loading error|ChildFailedError"
)
# A program's own bug causes none of these, unlike an illegal memory access.
_DRIVER_ERROR = (
    r"Error 80[234]\b|CUDA_ERROR_SYSTEM_|Driver/library version mismatch|unsupported display driver"
    r"|system not yet initialized|forward compatibility was attempted|CUDA unknown error|CUDA error: unknown error"
    r"|uncorrectable (?:ECC|NVLink)|CUDA driver initialization failed|busy or unavailable"
)
_NO_GPU = r"No CUDA GPUs are available|no CUDA-capable device|Found no NVIDIA driver|No HIP GPUs are available"


class Cause(NamedTuple):
    pattern: str
    step: str
    is_of_request: bool
    """The start would fail in the same way on any node that the plan allows."""
    job_step: str | None = None
    """For a job that is no served model, if it differs from `step`. Empty if there is no advice for it."""

    def step_for(self, *, is_model: bool) -> str:
        return self.step if is_model or self.job_step is None else self.job_step


_CAUSES = (
    Cause(
        r"unrecognized arguments|error: argument |ambiguous option|error: invalid argument|while handling argument"
        r"|No such option|Invalid value for|unexpected extra argument",
        "correct the engine's arguments after --",
        is_of_request=True,
        job_step="correct the command's arguments",
    ),
    Cause(
        r"trust.remote.code",
        "the model needs its own code; if you trust that, add -- --trust-remote-code",
        is_of_request=True,
        job_step="",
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
        job_step="use smaller batches, or request a larger GPU with --gpu-memory",
    ),
    Cause(
        r"driver on your system is too old|driver version is insufficient|no kernel image is available"
        r"|Failed to find C compiler|Python\.h",
        "run gpulayer doctor on the node, which names what the engine lacks",
        is_of_request=False,
        job_step="the program's build does not suit this node; gpulayer doctor shows its driver and its compiler",
    ),
    Cause(
        r"unknown model architecture|architectures .* are not supported|does not recognize this architecture",
        "this version of the engine does not know the model; choose another --engine or --image",
        is_of_request=True,
        job_step="this version of the library does not know the model; install a newer one",
    ),
    Cause(
        _DRIVER_ERROR,
        "the node's driver or GPU does not work; run gpulayer doctor --gpus there",
        is_of_request=False,
    ),
    Cause(
        _NO_GPU,
        "the engine sees no GPU; run gpulayer doctor --gpus on the node",
        is_of_request=False,
        job_step="request a GPU with --gpus 1; if the job has one, run gpulayer doctor --gpus on its node",
    ),
    Cause(
        r"invalid device ordinal|Duplicate GPU detected",
        "the program uses more GPUs than it has; they are numbered from 0, and --gpus sets how many there are",
        is_of_request=False,
    ),
    Cause(
        r"PTX was compiled with an unsupported toolchain",
        "the program is built with a newer CUDA than the node's driver has; upgrade that, or use an older build",
        is_of_request=False,
    ),
    Cause(
        r"illegal memory access|device-side assert",
        "a kernel has failed, often at an index that is out of range; --env CUDA_LAUNCH_BLOCKING=1 shows which",
        is_of_request=False,
    ),
    Cause(
        r"Watchdog caught collective",
        "a rank did not join the others, so read its output; if this happens at once, try --env NCCL_P2P_DISABLE=1",
        is_of_request=False,
    ),
    Cause(
        r"NCCL error|nccl(?:System|Internal|Remote|UnhandledCuda)Error",
        "test the network with gpulayer doctor --gpus --all; --env NCCL_DEBUG=INFO shows NCCL's reason",
        is_of_request=False,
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


def with_errors(output: Sequence[str], count: int) -> list[str]:
    """Return up to `count` lines: the errors that the end of the output lacks, and then that end."""
    if not any(_ERROR.search(plain_line(each)) for each in output[:-count]):
        return list(output[-count:])
    errors = start_error(output).lines

    def lacking(end: Sequence[str]) -> list[str]:
        shown = [plain_line(each) for each in end]
        return [each for each in errors if not any(each in line for line in shown)][:LINES_MAX]

    if not lacking(output[-count:]):
        return list(output[-count:])
    end = output[-(count - LINES_MAX - 1) :]
    return [*lacking(end), "[…]", *end]


def has_driver_error(output: str) -> bool:
    return re.search(f"{_DRIVER_ERROR}|{_NO_GPU}", output) is not None


def plain_line(line: str) -> str:
    """Return a line without its colours, its logger's prefix, and the earlier states of a progress bar."""
    shown = re.sub(_ESCAPE, "", line).rstrip("\r").rpartition("\r")[2]
    return _PREFIX.sub("", shown.expandtabs())[:LINE_CHARS_MAX]
