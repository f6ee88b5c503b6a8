"""Parse Slurm's notations for counts, sizes, times, GPUs, arrays, dependencies and signals. Pure."""

import re
from typing import NamedTuple

from gpulayer.model import ranges
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.jobs.batch import COMPLETIONS_MAX, indices_of
from gpulayer.model.jobs.declarations import OPTIONS
from gpulayer.model.jobs.names.gpu_names import gpu_patterns
from gpulayer.model.jobs.replicas.signals import SIGNAL_NAMES
from gpulayer.optional.slurm.cli.options import Given

_NUMBER = "[0-9]{1,9}"
_KIB_OF_UNIT = {"K": 1, "": 2**10, "M": 2**10, "G": 2**20, "T": 2**30}
_SIGNAL_LEAD_SECONDS = 60
_DEPENDENCIES = {"afterok": "after", "afterany": "after_any", "aftercorr": "after_each"}


def count(given: Given) -> int:
    if not re.fullmatch(_NUMBER, given.value) or not int(given.value):
        raise given.invalid("is not a positive whole number", f"use a value such as --{given.name}=2")
    return int(given.value)


def node_range(given: Given) -> tuple[int, int]:
    """Return the least and the most number of nodes."""
    found = re.fullmatch(rf"({_NUMBER})-({_NUMBER})", given.value)
    if found and int(found[1]) <= int(found[2]):
        return count(given._replace(value=found[1])), int(found[2])
    return count(given), count(given)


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
    patterns: tuple[str, ...]
    """For --gpu-model. Empty for any model."""


def gpus(given: Given) -> Gpus:
    """Parse a list of `[TYPE:]COUNT`, or for --gres its entries `gpu[:TYPE][:COUNT]`."""
    entries = given.value.split(",")
    if given.name == "gres":
        entries = [rest or "1" for name, rest in resources(given) if name == "gpu"]
    pattern = rf"({_NUMBER})|([0-9._-]*[A-Za-z][\w.-]*|[0-9]+(?=:))(?::({_NUMBER}))?"
    number = 0
    types = set[tuple[str, ...]]()
    for entry in entries:
        found = re.fullmatch(pattern, entry, re.ASCII)
        types.add(gpu_patterns(found[2]) if found and found[2] else ())
        if found is None or len(types) > 1:
            example = "gpu:" if given.name == "gres" else ""
            raise given.invalid("is not a number of GPUs of one type", f"use {example}2 or {example}a100:2")
        number += int(found[1] or found[3] or 1)
    return Gpus(number, next(iter(types), ()))


def resources(given: Given) -> list[tuple[str, str]]:
    """Return the name of each entry of --gres, and what follows it."""
    found = []
    for entry in given.value.split(",") if given.value.lower() not in ("none", "") else ():
        parts = re.fullmatch(r"(?:gres[/:])?([A-Za-z][\w-]*)(?::(.+))?", entry)
        # To ignore a misspelt GPU, or a share of one, would run the job without any.
        if parts is None or re.fullmatch(r"mps|shard|(?!gpu$|gpu_?mem$)(?i:.*gpu.*)", parts[1]):
            raise given.invalid("is not supported", "request whole GPUs, as in --gres=gpu:2 or --gres=gpu:a100:2")
        found.append((parts[1], parts[2] or ""))
    return found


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


def dependencies(given: Given, name: str) -> dict[str, object]:
    """Return the options of `submit`. `name` is the job's name, before it gets a suffix."""
    lists: dict[str, list[str]] = {}
    parts = given.value.split(",") if given.value else []
    for part in parts:
        if part == "singleton":
            continue
        kind, *jobs = part.split(":") if ":" in part else ("afterany", part)
        if kind not in _DEPENDENCIES or "?" in part:
            hint = "use afterok:JOB, afterany:JOB, aftercorr:JOB or singleton, joined by commas"
            raise given.invalid("is not supported", hint)
        jobs = [job.removesuffix("_*") for job in jobs]
        if not all(re.fullmatch(r"[a-z0-9-]+", job) for job in jobs):
            raise given.invalid("does not name whole jobs", "use the jobs' numbers, ids or names")
        lists.setdefault(_DEPENDENCIES[kind], []).extend(jobs)
    return {**lists, "singleton": name} if "singleton" in parts else {**lists}


class Signal(NamedTuple):
    name: str
    lead_seconds: int
    is_for_script: bool


def warning_signal(given: Given) -> Signal:
    """Parse `[B:]SIGNAL[@SECONDS]`."""
    found = re.fullmatch(rf"(?:([RB]{{1,2}}):)?(?:SIG)?(\w+)(?:@({_NUMBER}))?", given.value.upper())
    names = {text: name for number, name in SIGNAL_NAMES.items() for text in (name[3:], str(number))}
    if found is None or names.get(found[2]) in (None, "SIGKILL", "SIGSTOP"):
        raise given.invalid("is not a signal that a program can handle", "use a value such as USR1@90 or B:TERM@120")
    return Signal(names[found[2]], int(found[3] or _SIGNAL_LEAD_SECONDS), "B" in (found[1] or ""))
