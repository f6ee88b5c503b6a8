"""Expand Slurm's notation for lists of hosts. Pure."""

from __future__ import annotations

import re

from gpulayer.runners.slurm_job.errors import CommandError

NAMES_MAX = 65536


def expand(text: str) -> list[str]:
    """Return the names in a list such as `gpu[01-03,7],login`. Raises CommandError."""
    names: list[str] = []
    for pattern in re.findall(r"(?:\[[^\[\]]*\]|[^,\s])+", text):
        names += _names_of(pattern, NAMES_MAX - len(names))
    return names


def _names_of(pattern: str, count_max: int) -> list[str]:
    names = [""]
    # Literal text and the contents of brackets alternate.
    for place, part in enumerate(re.split(r"\[([^\[\]]*)\]", pattern)):
        if "[" in part or "]" in part:
            raise CommandError(f"{pattern!r:.80} is not a list of hosts")
        endings = _numbers(part, pattern) if place % 2 else [part]
        if len(names) * len(endings) > count_max:
            raise CommandError(f"{pattern!r:.80} names more than {NAMES_MAX} hosts")
        names = [name + ending for name in names for ending in endings]
    return names


def _numbers(ranges: str, pattern: str) -> list[str]:
    numbers: list[str] = []
    for each in ranges.split(","):
        found = re.fullmatch(r"([0-9]{1,9})(?:-([0-9]{1,9}))?", each)
        if found is None or int(found[2] or found[1]) < int(found[1]):
            raise CommandError(f"{pattern!r:.80} is not a list of hosts")
        first = int(found[1])
        last = int(found[2] or found[1])
        if len(numbers) + last - first >= NAMES_MAX:
            raise CommandError(f"{pattern!r:.80} names more than {NAMES_MAX} hosts")
        numbers += (str(number).zfill(len(found[1])) for number in range(first, last + 1))
    return numbers
