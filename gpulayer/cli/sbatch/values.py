"""Parse Slurm's notations for counts, sizes, times, GPUs, arrays, dependencies and signals. Pure."""

from __future__ import annotations

import re
import signal
from typing import NamedTuple

from gpulayer.cli.sbatch.options import Given
from gpulayer.model import ranges
from gpulayer.model.batch import COMPLETIONS_MAX, indices_of
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.job import OPTIONS

_NUMBER = "[0-9]{1,9}"
_KIB_OF_UNIT = {"K": 1, "": 2**10, "M": 2**10, "G": 2**20, "T": 2**30}
_SIGNAL_LEAD_SECONDS = 60


def count(given: Given) -> int:
    if not re.fullmatch(_NUMBER, given.value) or not int(given.value):
        raise given.invalid("is not a positive whole number", f"use a value such as --{given.name}=2")
    return int(given.value)


def node_count(given: Given) -> int:
    """Return the number of nodes. For a range, that is its minimum."""
    found = re.fullmatch(rf"({_NUMBER})-({_NUMBER})", given.value)
    return count(given._replace(value=found[1]) if found and int(found[1]) <= int(found[2]) else given)


def size_mib(given: Given) -> int:
    found = re.fullmatch(rf"({_NUMBER})(?:([KMGT])(?:I?B)?)?", given.value.upper())
    if found is None:
        raise given.invalid("is not a size", "use a whole number of megabytes, or one with K, M, G or T, such as 16G")
    return -(-int(found[1]) * _KIB_OF_UNIT[found[2] or ""] // 2**10)


def time_seconds(given: Given) -> int:
    """Return a time limit, or 0 for none."""
    if given.value.upper() in ("UNLIMITED", "INFINITE", "-1"):
        return 0
    found = re.fullmatch(rf"(?:({_NUMBER})-)?({_NUMBER}(?::{_NUMBER}){{0,2}})", given.value)
    if found is None:
        raise given.invalid("is not a time", "use MINUTES, MM:SS, HH:MM:SS, DAYS-HH, DAYS-HH:MM or DAYS-HH:MM:SS")
    parts = [int(part) for part in found[2].split(":")]
    units = (3600, 60, 1) if found[1] or len(parts) == 3 else (60, 1)
    return int(found[1] or 0) * 86400 + sum(part * unit for part, unit in zip(parts, units, strict=False))


class Gpus(NamedTuple):
    number: int
    model: str
    """A pattern for --gpu-model, or empty for any model."""


def gpus(given: Given) -> Gpus:
    """Parse `[TYPE:]COUNT`, or for --gres `gpu[:TYPE][:COUNT]`."""
    text = given.value
    if given.name == "gres":
        if text.lower() == "none":
            return Gpus(0, "")
        if not re.fullmatch(r"(gres[/:])?gpu(:[^,]+)?", text):
            raise given.invalid(
                "is not supported", "request GPUs of one type and nothing else, as in --gres=gpu:a100:2"
            )
        text = text.partition("gpu")[2].removeprefix(":") or "1"
    found = re.fullmatch(rf"({_NUMBER})|([0-9._-]*[A-Za-z][\w.-]*|[0-9]+(?=:))(?::({_NUMBER}))?", text, re.ASCII)
    if found is None:
        example = "gpu:" if given.name == "gres" else ""
        raise given.invalid("is not a number of GPUs of one type", f"use {example}2 or {example}a100:2")
    # A site calls a model rtx_3090 or rtx3090, and the driver calls it GeForce RTX 3090.
    words = re.split(r"[_.-]+|(?<=[rg]tx)(?=[0-9a])", (found[2] or "").lower())
    return Gpus(int(found[1] or found[3] or 1), "*".join(["", *filter(None, words), ""]) if found[2] else "")


class Array(NamedTuple):
    indices: str
    tasks: ranges.Ranges
    parallelism: int
    """0 if there is no limit."""


def array(given: Given) -> Array:
    indices, percent, limit = given.value.partition("%")
    indices = indices.removeprefix("[").removesuffix("]")
    hint = f"use indices below {COMPLETIONS_MAX}, such as 0-15, 1,3,7, 0-90:10 or 0-99%4"
    try:
        tasks = indices_of(indices, OPTIONS["indices"])
    except InvalidRequest:
        raise given.invalid("is not a list of indices", hint) from None
    if percent and not re.fullmatch(_NUMBER, limit):
        raise given.invalid("has no number after %", hint)
    return Array(indices, tasks, int(limit or 0))


def dependencies(given: Given) -> dict[str, list[str]]:
    """Return the jobs for the keys `after` and `after_any`."""
    found: dict[str, list[str]] = {}
    for part in given.value.split(",") if given.value else ():
        kind, *jobs = part.split(":") if ":" in part or part == "singleton" else ("afterany", part)
        if kind not in ("afterok", "afterany") or "?" in part:
            raise given.invalid("is not supported", "use afterok:JOB[:JOB…] or afterany:JOB[:JOB…], joined by commas")
        if not all(re.fullmatch(r"[a-z0-9-]+", job) for job in jobs):
            raise given.invalid("does not name whole jobs", "use the ids that sbatch printed, or the jobs' names")
        found.setdefault("after" if kind == "afterok" else "after_any", []).extend(jobs)
    return found


class Signal(NamedTuple):
    name: str
    lead_seconds: int
    is_for_script: bool


def warning_signal(given: Given) -> Signal:
    """Parse `[B:]SIGNAL[@SECONDS]`."""
    found = re.fullmatch(rf"(?:([RB]{{1,2}}):)?(?:SIG)?(\w+)(?:@({_NUMBER}))?", given.value.upper())
    names = {text: each.name for each in signal.Signals for text in (each.name[3:], str(each.value))}
    if found is None or names.get(found[2]) in (None, "SIGKILL", "SIGSTOP"):
        raise given.invalid("is not a signal that a program can handle", "use a value such as USR1@90 or B:TERM@120")
    return Signal(names[found[2]], int(found[3] or _SIGNAL_LEAD_SECONDS), "B" in (found[1] or ""))
