"""Seeds and sizes for the two suites: the gate (`.ci/run`) and the full suite (`.ci/run full`)."""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence
from typing import TypeVar

import pytest

T = TypeVar("T")

IS_FULL = os.environ.get("GPULAYER_TEST_SUITE") == "full"
FIXED_SEED = 1
SEED = int(os.environ.get("GPULAYER_TEST_SEED") or FIXED_SEED)


def seed_from(variable: str) -> int:
    """Return the seed in the environment variable `variable`, or the seed of the whole run if it is unset."""
    return int(os.environ.get(variable) or SEED)


def sized(*, gate: T, full: T) -> T:
    """Return the size for the running suite. Mark the test `randomized` so that the full suite runs it too."""
    return full if IS_FULL else gate


def gate_runs_only(values: Iterable[T], *in_gate: T) -> list[object]:
    """Return `values` as test parameters, all marked `full` except those in `in_gate`."""
    return [value if value in in_gate else pytest.param(value, marks=pytest.mark.full) for value in values]


def simulator_seeds(*, gate: int, full: int) -> range:
    """Return consecutive seeds. `GPULAYER_SIM_SEED` overrides the first seed and `GPULAYER_SIM_SEEDS` the count."""
    first = seed_from("GPULAYER_SIM_SEED")
    return range(first, first + int(os.environ.get("GPULAYER_SIM_SEEDS") or sized(gate=gate, full=full)))


def gate_runs_first(count: int, cases: Sequence[tuple[object, ...]]) -> list[object]:
    """Return `cases`, each with several arguments, as test parameters. All but the first `count` are marked `full`."""
    return [*cases[:count], *(pytest.param(*case, marks=pytest.mark.full) for case in cases[count:])]
