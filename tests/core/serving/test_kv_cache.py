"""Each engine's memory for a small model, by arithmetic. test_memory.py compares the same rules with real logs."""

import pytest
from msgspec.structs import replace

from gpulayer.core.serving.engines import BUILT_IN
from gpulayer.core.serving.kv_cache import cache_of
from gpulayer.core.serving.memory import GIB, need_of
from gpulayer.files.serving.model_shapes import shape_of_config
from gpulayer.model.serving.model_facts import ModelFacts

CONFIG = {"num_hidden_layers": 10, "num_attention_heads": 8, "num_key_value_heads": 2, "head_dim": 64}
CONFIG |= {"vocab_size": 100_000, "max_position_embeddings": 8192}
# A key and a value for each of 2 heads, at 2 bytes for each element.
LAYER = 2 * 2 * 64 * 2


@pytest.mark.parametrize(("gpus", "element_bytes", "layers"), [(1, 2, 10), (1, 1, 5), (2, 2, 5), (8, 2, 5)])
def test_gpus_divide_the_cache_only_down_to_one_head(gpus, element_bytes, layers):
    cache = cache_of(shape_of_config(CONFIG), "vllm", tensor_parallel=gpus, element_bytes=element_bytes)
    assert cache.of(1000) == 1000 * layers * LAYER
    assert cache.tokens_in(cache.of(1000) - 1) == 999


@pytest.mark.parametrize(("rules", "kept"), [("plain", 1000), ("sglang", 800), ("llama.cpp", 256), ("vllm", 228)])
def test_each_engine_keeps_its_own_margin_beyond_a_window(rules, kept):
    shape = shape_of_config(CONFIG | {"sliding_window": 100, "sliding_window_pattern": 2})
    assert cache_of(shape, rules).of(1000) == 5 * LAYER * (1000 + kept)


def test_llama_cpp_keeps_a_state_in_float32_whatever_the_length():
    shape = shape_of_config(CONFIG | {"hidden_size": 512, "full_attn_idxs": [0], "conv_L_cache": 3})
    assert cache_of(shape, "llama.cpp") == (LAYER, (), 9 * 2 * 512 * 4)


@pytest.mark.parametrize(
    ("gpus", "is_tight", "changes", "weights_gib", "working_gib"),
    [
        (1, True, {}, 10.1, 2.25),
        (1, False, {}, 10.1, 2.9),
        (2, False, {}, 5.05, 4.8),
        (1, True, {"task": "embedding"}, 10.1, 0.85),
        (1, True, {"quantization": "mxfp4"}, 11, 2.25),
    ],
)
def test_vllm_needs_room_for_logits_graphs_and_communication(gpus, is_tight, changes, weights_gib, working_gib):
    facts = ModelFacts(format="safetensors", shape=shape_of_config(CONFIG), weight_bytes=10 * GIB, patterns=())
    need = need_of(replace(facts, **changes), BUILT_IN["vllm"], gpus, is_tight=is_tight)
    assert (need.weights / GIB, need.working / GIB) == pytest.approx((weights_gib, working_gib))
