"""The gate catches the mutants of security guards, quotas and limits."""

import pytest

from tests.mutants.catalog import GUARDS
from tests.mutants.mutant import assert_caught


@pytest.mark.full
@pytest.mark.parametrize("mutant", GUARDS, ids=lambda mutant: mutant.name)
def test_the_gate_catches(mutant):
    assert_caught(mutant)
