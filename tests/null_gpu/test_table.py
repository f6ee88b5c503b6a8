"""The planner agrees with the recorded starts. Nothing is started here."""

import pytest

from gpulayer.core.serving.command import Part
from gpulayer.model.serving.model_facts import ModelFacts
from tests.null_gpu import table
from tests.null_gpu.plans import backend_of, plan_of
from tests.null_gpu.rows import MODELS, ROWS
from tests.null_gpu.table import FAILS, STARTS

TABLE = table.read()
LORA = ModelFacts(format="safetensors", weight_bytes=1, patterns=(), adapter_of="", adapter_rank=16)


def test_every_row_has_a_result_and_every_result_a_row():
    assert (TABLE.rows.keys(), TABLE.models.keys()) == (ROWS.keys(), MODELS.keys())


@pytest.mark.parametrize("name", ROWS)
def test_the_plan_agrees_with_what_ran(name):
    """If the plan has changed on purpose, run `python -m tests.null_gpu NAME`."""
    row, results = ROWS[name], TABLE.rows[name]
    plan = plan_of(
        MODELS[row.model].name,
        TABLE.models[row.model],
        row.card,
        row.driver,
        gpus=row.gpus,
        arguments=["--enforce-eager"] if row.is_eager else [],
        adapters=[Part("tuned", "hf://org/tuned", LORA)] if row.has_adapter else [],
    )
    jobs = {plan.builds.title: plan.job} | {each.title: each.job for each in plan.others}
    order = list(jobs)
    assert order[0] == results[0].build
    for result in results:
        assert backend_of(jobs[result.build]) == result.backend
        if result.outcome == STARTS:
            assert (order[0], [each for each in plan.notes if "driver" in each]) == (result.build, [])
        if result.outcome == FAILS:
            assert result.build == order[-1] != order[0]
            assert any("upgrade the NVIDIA driver" in each for each in plan.notes)
