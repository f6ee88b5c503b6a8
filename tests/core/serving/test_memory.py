"""The memory estimates agree with what engines logged. The logs are in $GPULAYER_LLM_MEMORY or shared/data."""

import json
import os
from pathlib import Path

import pytest

from gpulayer.core.serving.engines import BUILT_IN
from gpulayer.core.serving.kv_cache import cache_of
from gpulayer.core.serving.memory import GIB, need_of
from gpulayer.core.serving.sizing import Hardware, Wishes, sizes_on
from gpulayer.core.serving.wishes import KV_ELEMENT_BYTES
from gpulayer.files.serving.model_shapes import shape_of_config
from gpulayer.model.serving.model_facts import ModelFacts

DATA = Path(os.environ.get("GPULAYER_LLM_MEMORY", Path(__file__).parents[4] / "shared/data/llm-memory/points.json"))
VLLM = BUILT_IN["vllm"]
# The logs lack these vocabularies, so they are model-labelled. The first part of a name that matches counts.
VOCABULARIES = {
    "codellama": 32016,
    "deepseek": 102400,
    "llama-4": 202048,
    "llama": 128256,
    "qwen": 152064,
    "gemma-3": 262208,
    "gemma": 256000,
    "granite": 49159,
    "mistral-small": 131072,
    "mixtral": 32000,
    "phi-4": 100352,
    "kimi-dev": 152064,
    "kimi": 163840,
}


@pytest.fixture(scope="module")
def points():
    if not DATA.exists():
        pytest.skip(f"{DATA} is missing")
    return json.loads(DATA.read_text())["points"]


def shape_of(point):
    config, name = point["config"], point["model"].lower()
    kinds = [kind for kind, count in config.get("layer_counts", {}).items() for _ in range(count)]
    has_experts = any(part in name for part in ("deepseek", "gpt-oss", "moe", "mixtral", "llama-4", "a3b"))
    vocabulary = next((size for part, size in VOCABULARIES.items() if part in name), 49152)
    assumed = {
        "num_attention_heads": 64,
        "hidden_size": 8192,
        "max_position_embeddings": 131072,
        "vocab_size": vocabulary,
    }
    return shape_of_config(assumed | {"layer_types": kinds, "num_experts": int(has_experts)} | config)


def element_bytes(point):
    return KV_ELEMENT_BYTES.get(point["kv_cache_dtype"]) or KV_ELEMENT_BYTES.get(point["dtype"], 2)


def facts_of(point):
    """Where the files are unknown or the engine converts them, the logged weights stand in for them."""
    is_as_stored = point.get("checkpoint_gib") and not point.get("quantized_at_load") and point["dtype"] != "float32"
    size = point["checkpoint_gib"] if is_as_stored else point["reported"]["weights_gib_per_gpu"] * point["tp"]
    return ModelFacts(
        format="safetensors",
        shape=shape_of(point),
        weight_bytes=int(size * GIB),
        patterns=(),
        quantization=(is_as_stored and point.get("quantization")) or "",
        architecture="Llama4ForConditionalGeneration" if is_as_stored and "Llama-4" in point["model"] else "",
    )


def started(points):
    found = [each for each in points if each.get("gpu_total_gib") and each["pp"] == 1]
    return [each for each in found if each["reported"].get("started", True)]


def test_kv_bytes_per_token_match_the_logs(points):
    errors = {}
    for index, point in enumerate(points):
        shape, reported = shape_of(point), point["reported"]
        if "kv_mib" in reported:
            logged = reported["kv_mib"] * 2**20 / point["cells"]
            ours = cache_of(shape, "llama.cpp", element_bytes=KV_ELEMENT_BYTES.get(point["cache_type"], 2)).per_token
        elif "kv_tokens" in reported and point["pp"] == 1:
            logged = reported["kv_gib_per_gpu"] * GIB / reported["kv_tokens"]
            cache = cache_of(shape, "vllm", tensor_parallel=point["tp"], element_bytes=element_bytes(point))
            if shape.stateful_layers:  # the log divides one whole request by its length
                ours = cache.of(point["max_model_len"]) / point["max_model_len"]
            else:  # these releases count every layer for every token
                ours = cache.per_token + sum(each.per_token for each in cache.windows)
        else:
            continue
        errors[index, point["model"]] = abs(ours / logged - 1), 0.09 if shape.stateful_layers else 0.01
    assert len(errors) > 50
    assert {key: error for key, (error, allowed) in errors.items() if error > allowed} == {}


def test_the_states_of_hybrid_models_match_the_logs_of_llama_cpp(points):
    runs = [each for each in points if "recurrent_mib" in each["reported"]]
    assert len(runs) >= 3
    for point in runs:
        ours = cache_of(shape_of(point), "llama.cpp").fixed * point["sequences"]
        assert ours / 2**20 == pytest.approx(point["reported"]["recurrent_mib"], rel=0.001)


def test_no_run_that_started_is_refused(points):
    for point in started(points):
        hardware = Hardware("cuda", "GPU", int(point["gpu_total_gib"] * 1024), point["tp"])
        wishes = Wishes(point["tp"] * 1000, point["max_model_len"], element_bytes(point))
        assert list(sizes_on(hardware, facts_of(point), VLLM, wishes)), point["model"]


def test_the_estimate_promises_no_more_kv_cache_than_vllm_had(points):
    """vLLM 0.19 kept its CUDA graphs outside its fraction, and later releases keep them inside."""
    runs = [each for each in started(points) if each["engine"] == "vllm 0.19.0"]
    for point in runs:
        reported, usable = point["reported"], point["gpu_total_gib"] * point["gpu_memory_utilization"] * GIB
        for is_tight, graphs in ((True, 0), (False, reported["cuda_graph_gib"])):
            need = need_of(facts_of(point), VLLM, point["tp"], is_tight=is_tight)
            spare = reported["kv_gib_per_gpu"] - graphs - (usable - need.total(0)) / GIB
            assert 0 <= spare < 3.5, point["model"]
    assert len(runs) > 40
