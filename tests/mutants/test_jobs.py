"""The gate catches the mutants of batch jobs, sandboxes and accounting."""

import pytest

from tests.mutants.catalog import JOBS
from tests.mutants.mutant import assert_caught


@pytest.mark.full
@pytest.mark.parametrize("mutant", JOBS, ids=lambda mutant: mutant.name)
def test_the_gate_catches(mutant):
    assert_caught(mutant)
