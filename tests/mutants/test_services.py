"""The gate catches the mutants of services and nodes."""

import pytest

from tests.mutants.catalog import SERVICES
from tests.mutants.mutant import assert_caught


@pytest.mark.full
@pytest.mark.parametrize("mutant", SERVICES, ids=lambda mutant: mutant.name)
def test_the_gate_catches(mutant):
    assert_caught(mutant)
