"""A repeated `serve` keeps a model's commit, unless it names another revision."""

import pytest

from gpulayer.model.serving.model_names import ModelName
from gpulayer.model.serving.plan_record import VARIABLE, PlanRecord
from gpulayer.wire.api.model_updates import commit_to_keep
from tests.core.cluster.states import service

COMMIT = "a" * 40
WEIGHTS = (f"hf://org/adapter@{'b' * 40}", f"hf://org/model@{COMMIT}")


@pytest.mark.parametrize(
    ("before", "now", "kept"),
    [("", "", COMMIT), ("v1", "v1", COMMIT), ("", "v2", ""), ("v1", "v2", ""), ("v1", "", "")],
)
def test_another_revision_gets_new_weights(before, now, kept):
    record = PlanRecord(request="", model="m", engine="vllm", task="chat", sources=(f"org/model@{before}",), scaling={})
    spec = service(weights=WEIGHTS, env=((VARIABLE, record.encoded()),))
    assert commit_to_keep(spec, ModelName("org/model", now)) == kept


@pytest.mark.parametrize(("name", "kept"), [(("org/model",), COMMIT), (("org/model", "v2"), ""), (("org/other",), "")])
def test_a_service_without_a_record_keeps_its_commit_unless_a_revision_is_named(name, kept):
    assert commit_to_keep(service(weights=WEIGHTS), ModelName(*name)) == kept
