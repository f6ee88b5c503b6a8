"""Each row of the table of real starts still has its recorded result. `python -m tests.null_gpu` records a new one."""

import pytest

from tests.null_gpu import starts, table
from tests.null_gpu.rows import ROWS

pytestmark = [pytest.mark.full, pytest.mark.real_start]


@pytest.mark.parametrize("name", ROWS)
def test_a_start_ends_as_the_table_says(name):
    def outcomes(results):
        return [(each.build, each.backend, each.outcome) for each in results]

    results = starts.run(ROWS[name])
    assert outcomes(results) == outcomes(table.read().rows[name]), results
    if all(each.outcome == table.NOT_RUN for each in results):
        pytest.skip(f"not run: {results[-1].detail}")
