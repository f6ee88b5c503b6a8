"""The gate catches the mutants of the queue."""

import pytest

from tests.mutants.catalog import QUEUE
from tests.mutants.mutant import assert_caught


@pytest.mark.full
@pytest.mark.parametrize("mutant", QUEUE, ids=lambda mutant: mutant.name)
def test_the_gate_catches(mutant):
    assert_caught(mutant)
