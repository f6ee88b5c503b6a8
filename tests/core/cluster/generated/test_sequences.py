"""Seeded sequences of commands keep the invariants at every feature level, and do what the last release does."""

from typing import get_args

import pytest

from gpulayer.core.cluster.commands import Command
from gpulayer.model.state.features import SUPPORTED_LEVEL
from tests import suite
from tests.compat.release import LEVELS, extract
from tests.compat.stored import replay
from tests.compat.stored.logs import REFERENCE, read_file
from tests.core.cluster.generated.sequences import FOUND, SEQUENCES_PER_SEED, corpus, generate


def test_every_command_has_a_scenario_or_a_recorded_log():
    assert set(get_args(Command)) - set(corpus().kinds) == set()


@pytest.mark.randomized
@pytest.mark.parametrize("seed", suite.simulator_seeds(gate=2, full=20))
def test_sequences_keep_the_invariants_and_have_the_effects_of_the_release(seed):
    numbers = range(seed * SEQUENCES_PER_SEED, (seed + 1) * SEQUENCES_PER_SEED)
    sequences = {number: generate(number) for number in numbers}
    assert {each.first.feature_level for each in sequences.values()} == set(range(SUPPORTED_LEVEL + 1))

    logs = [each.as_log(f"sequence {number}") for number, each in sequences.items() if each.suits_reference]
    assert_same_as_in_the_release(logs)


def test_the_cases_of_the_search_have_the_effects_of_the_release():
    assert_same_as_in_the_release(read_file(FOUND))


def assert_same_as_in_the_release(logs):
    expected = replay.by_release(extract(REFERENCE), {"logs": logs})["logs"]
    for log, reference in zip(logs, expected, strict=True):
        assert list(replay.differences(reference, replay.replayed(log, LEVELS[REFERENCE]), log.name)) == []
