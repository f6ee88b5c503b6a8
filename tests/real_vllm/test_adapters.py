"""Each pinned vLLM writes an adapter's prompts with its template, and rejects the adapters that `serve` refuses."""

import json

import pytest

from gpulayer.model.errors import Refused
from tests.core.serving.adapters import adapter, planned
from tests.core.serving.corpus import repository
from tests.fakes.hub import LLAMA
from tests.real_vllm.plans import cluster, stored, words_of
from tests.real_vllm.process import Rejected

pytestmark = pytest.mark.full

TEMPLATE = "{{ '$(ü)\\n' }}own: {{ messages[0].content }}"
NAMED = [{"name": "rag", "template": "other"}, {"name": "default", "template": TEMPLATE}]
BASE = repository(LLAMA | {"model_type": "llama"}, "base: {{ messages[0].content }}")


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({}, "base"),
        ({"chat_template.jinja": TEMPLATE.encode()}, "$(ü)\nown"),
        ({"tokenizer_config.json": json.dumps({"chat_template": TEMPLATE}).encode()}, "$(ü)\nown"),
        ({"tokenizer_config.json": json.dumps({"chat_template": NAMED}).encode()}, "$(ü)\nown"),
    ],
    ids=["none", "file", "configuration", "named"],
)
def test_the_prompt_has_the_adapters_template(vllm, files, expected, tmp_path):
    weights = stored(BASE, tmp_path / "model")
    vllm.call("save_tokenizer", weights)
    plan = planned(adapter(files), model=BASE, nodes=cluster(vllm.version))
    (tmp_path / "work").mkdir()
    variables = {"GPULAYER_WEIGHTS_1": stored(adapter(files), tmp_path / "a b"), "GPULAYER_SANDBOX": str(tmp_path)}
    words = words_of(plan, weights, tmp_path, variables)
    assert vllm.call("templated_prompt", words) == f"{expected}: Is it warm?"


@pytest.mark.parametrize(
    "config",
    [
        {},
        {"modules_to_save": []},
        {"modules_to_save": ["score", "classifier"]},
        {"modules_to_save": ["lm_head"]},
        {"use_dora": True},
        {"use_rslora": True},
        {"bias": "lora_only"},
        {"lora_bias": True},
        {"init_lora_weights": "gaussian"},
        {"init_lora_weights": False},
        {"init_lora_weights": "pissa"},
        {"alora_invocation_tokens": [1]},
        {"layer_replication": [[0, 2]]},
        {"use_bdlora": {"nblocks": 2}},
        {"use_qalora": True},
        {"rank_pattern": {"q_proj": 64}},
    ],
    ids=str,
)
def test_only_the_adapters_that_vllm_rejects_are_refused(vllm, config, tmp_path):
    files = adapter(**config)
    directory = stored(files, tmp_path / "adapter")
    try:
        plan = planned(files, model=BASE, nodes=cluster(vllm.version))
    except Refused:
        with pytest.raises(Rejected, match="support"):
            vllm.call("check_adapter", ["serve", "m", "--max-lora-rank", "512"], directory)
    else:
        vllm.call("check_adapter", words_of(plan, "m", tmp_path, {"GPULAYER_WEIGHTS_1": directory}), directory)


@pytest.mark.parametrize("model_type", ["llama", "qwen3"])
def test_vllm_gets_no_tokens_from_a_model_without_a_tokenizer(vllm, model_type, tmp_path):
    weights = stored({"config.json": json.dumps(LLAMA | {"model_type": model_type}).encode()}, tmp_path / "model")
    if model_type == "qwen3":
        assert vllm.call("tokens_of", ["serve", weights], "hello") == []
    else:
        with pytest.raises(Rejected, match="tokenizer"):
            vllm.call("tokens_of", ["serve", weights], "hello")
