"""The gate catches the mutants of results and checkpoints."""

import pytest

from tests.mutants.catalog import DATA
from tests.mutants.mutant import assert_caught


@pytest.mark.full
@pytest.mark.parametrize("mutant", DATA, ids=lambda mutant: mutant.name)
def test_the_gate_catches(mutant):
    assert_caught(mutant)
