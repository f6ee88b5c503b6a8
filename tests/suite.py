"""Seeds and sizes for the two suites: the gate (`.ci/run`) and the full suite (`.ci/run full`).

GPULAYER_TEST_SUITE                   full selects the full suite's sizes
GPULAYER_TEST_SEED                    the seed of the run, and its PYTHONHASHSEED. Any but 1 randomizes hypothesis.
GPULAYER_SIM_SEED                     the first simulator seed
GPULAYER_SIM_SEEDS                    the number of seeds for each simulator
GPULAYER_KILLS                        the number of random daemon kills
GPULAYER_TEST_TURNS                   how often all voters are killed at once
GPULAYER_TEST_CHAOS_SECONDS           the duration of the chaos test
GPULAYER_TEST_FIGHT_SEED              the seed of the test in which daemons and local runs compete for one GPU
GPULAYER_TEST_FIGHT_SECONDS           the duration of that test
GPULAYER_TEST_SCHEMATHESIS_SEED       the seed for generated API requests
GPULAYER_TEST_SCHEMATHESIS_EXAMPLES   random requests for each API operation, in addition to boundary cases
GPULAYER_TEST_FULL_SIZE               1 runs some simulator scenarios with up to 1,000 nodes; each takes minutes
GPULAYER_TEST_TRAINING_STOPS          how often real Trainer and Lightning are each interrupted
GPULAYER_TEST_JITTER_MS               the longest pause under tests/jitter/run
GPULAYER_TEST_RUNC, _PODMAN, _DOCKER  runc 1.3, podman 5.8 and a Docker client 28, or newer ones
"""

import os
from collections.abc import Iterable, Sequence

import pytest

IS_FULL = os.environ.get("GPULAYER_TEST_SUITE") == "full"
FIXED_SEED = 1
SEED = int(os.environ.get("GPULAYER_TEST_SEED") or FIXED_SEED)


def seed_from(variable: str) -> int:
    """Return the seed in the environment variable `variable`, or the seed of the whole run if it is unset."""
    return int(os.environ.get(variable) or SEED)


def sized[T](*, gate: T, full: T) -> T:
    """Return the size for the running suite. Mark the test `randomized` so that the full suite runs it too."""
    return full if IS_FULL else gate


def gate_runs_only[T](values: Iterable[T], *in_gate: T) -> list[object]:
    """Return `values` as test parameters, all marked `full` except those in `in_gate`."""
    return [value if value in in_gate else pytest.param(value, marks=pytest.mark.full) for value in values]


def simulator_seeds(*, gate: int, full: int) -> range:
    """Return consecutive seeds. `GPULAYER_SIM_SEED` overrides the first seed and `GPULAYER_SIM_SEEDS` the count."""
    first = seed_from("GPULAYER_SIM_SEED")
    return range(first, first + int(os.environ.get("GPULAYER_SIM_SEEDS") or sized(gate=gate, full=full)))


def gate_runs_first(count: int, cases: Sequence[tuple[object, ...]]) -> list[object]:
    """Return `cases`, each with several arguments, as test parameters. All but the first `count` are marked `full`."""
    return [*cases[:count], *(pytest.param(*case, marks=pytest.mark.full) for case in cases[count:])]
