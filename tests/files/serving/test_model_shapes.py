"""The layers of real models, and configurations that make no sense."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gpulayer.core.serving.kv_cache import cache_of
from gpulayer.files.serving.model_shapes import shape_of_config, shape_of_gguf
from tests.core.serving.corpus import MODELS, config_of, needs_data

KIB = 1024
PLAIN = {"num_hidden_layers": 4, "num_attention_heads": 4, "hidden_size": 64, "vocab_size": 99, "n_positions": 512}
GGUF = {"block_count": 4, "attention.head_count": 4, "embedding_length": 64, "vocab_size": 99, "context_length": 512}
JSON = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-2, 9)
    | st.integers()
    | st.floats()
    | st.sampled_from(["M", "*E", "mamba"]),
    lambda inner: (
        st.lists(inner, max_size=5)
        | st.dictionaries(st.sampled_from(["attention", "n_heads_in_group", "kda_layers", "head_dim"]), inner)
    ),
    max_leaves=6,
)
CONFIG_KEYS = (
    *PLAIN,
    *("layer_types", "hybrid_override_pattern", "hybrid_layer_pattern", "block_configs", "linear_attn_config"),
    *("compress_ratios", "sliding_window", "sliding_window_pattern", "num_key_value_heads", "num_kv_shared_layers"),
    *("index_head_dim", "sparse_attention_config", "ssm_state_size", "quantization_config", "is_encoder_decoder"),
)
GGUF_KEYS = (*GGUF, "attention.head_count_kv", "attention.sliding_window", "attention.sliding_window_pattern")


@needs_data
def test_every_shared_configuration_has_a_shape():
    assert len(MODELS) > 50
    assert [name for name in MODELS if shape_of_config(config_of(name)) is None] == []


# Model-labelled, from each model's code in vLLM 0.36.0. tests/serving/test_vllm_caches.py runs that code where it can.
@needs_data
@pytest.mark.parametrize(
    ("name", "bytes_per_token", "sliding", "stateful"),
    [
        ("nvidia/NVIDIA-Nemotron-3-Nano-30B-A3B-BF16", 6 * KIB, 0, 23),
        ("nvidia/NVIDIA-Nemotron-3-Ultra-550B-A55B-BF16", 12 * KIB, 0, 48),
        ("nvidia/Llama-3_3-Nemotron-Super-49B-v1", 49 * 4 * KIB, 0, 0),
        ("nvidia/Gemma-4-31B-IT-NVFP4", 10 * 8 * KIB, 50, 0),
        ("meta-llama/Llama-4-Scout-17B-16E-Instruct", 12 * 4 * KIB, 36, 0),
        ("XiaomiMiMo/MiMo-V2-Flash", 9 * 4 * (192 + 128) * 2, 39, 0),
        ("XiaomiMiMo/MiMo-7B-Base", 36 * 4 * KIB, 0, 0),
        ("stepfun-ai/Step-3.7-Flash", 12 * 4 * KIB, 33, 0),
        ("moonshotai/Kimi-K3", 24 * 576 * 2, 0, 69),
        ("deepseek-ai/DeepSeek-V3.2", 61 * (576 * 2 + 132), 0, 0),
        ("zai-org/GLM-5.2", 78 * 576 * 2 + 21 * 132, 0, 0),
        ("MiniMaxAI/MiniMax-M3", 60 * 2 * KIB + 57 * 256, 0, 0),
        ("deepseek-ai/DeepSeek-V4-Flash", 21 * (584 + 132) / 4 + 20 * 584 / 128, 0, 0),
    ],
)
def test_only_layers_that_keep_the_whole_context_grow_with_it(name, bytes_per_token, sliding, stateful):
    shape = shape_of_config(config_of(name))
    found = cache_of(shape, "llama.cpp").per_token, shape.sliding_layers, shape.stateful_layers
    assert found == (bytes_per_token, sliding, stateful)
    assert bool(shape.state_elements) == bool(stateful)


# A layer of PLAIN keeps a key and a value of 16 elements for each of 4 heads, at 2 bytes each.
LAYER = 2 * 16 * 4 * 2
WINDOW = {"sliding_window": 128}
MAMBA = {"ssm_state_size": 8, "mamba_num_heads": 2, "mamba_head_dim": 16, "n_groups": 1, "conv_kernel": 4}
DELTA_NET = {"linear_num_value_heads": 2, "linear_value_head_dim": 16, "linear_key_head_dim": 8}
DELTA_NET |= {"linear_num_key_heads": 1, "linear_conv_kernel_dim": 4}
# Both have a matrix of 32 by 8, and the last 3 inputs of a convolution.
STATE = 32 * 8 + 3 * (32 + 2 * 8)
LATENT = {"kv_lora_rank": 24, "qk_rope_head_dim": 8}
KDA = {"kda_layers": [1, 2, 3], "num_heads": 2, "head_dim": 8, "short_conv_kernel_size": 4}
HALF_SLIDING = WINDOW | {"layer_types": ["sliding_attention", "full_attention"] * 2}
# Each family's way to describe its layers: the keys, the bytes per token, the sliding layers, and the states' elements.
LAYOUTS = {
    "GPT-2": ({}, 4 * LAYER, 0, 0),
    "Llama": ({"num_key_value_heads": 2}, 2 * LAYER, 0, 0),
    "Falcon": ({"multi_query": True}, LAYER, 0, 0),
    "Qwen2": (WINDOW, 4 * LAYER, 0, 0),
    "Mistral": (WINDOW | {"model_type": "mistral"}, 0, 4, 0),
    "gpt-oss": (HALF_SLIDING, 2 * LAYER, 2, 0),
    "Gemma 3n": ({"num_kv_shared_layers": 1}, 3 * LAYER, 0, 0),
    "Gemma 4": (
        HALF_SLIDING | {"attention_k_eq_v": True, "num_global_key_value_heads": 1, "global_head_dim": 32},
        LAYER,
        2,
        0,
    ),
    "Llama 4": ({"text_config": {"model_type": "llama4_text"}}, LAYER, 3, 0),
    "MiMo": (WINDOW | {"hybrid_layer_pattern": [0, 1, 1, 1], "v_head_dim": 8}, 4 * (16 + 8) * 2, 3, 0),
    "Llama-Nemotron": (
        {"block_configs": [{"attention": {"n_heads_in_group": 2}}, {"attention": {"no_op": True}}] * 2},
        LAYER,
        0,
        0,
    ),
    "Nemotron-H": (MAMBA | {"hybrid_override_pattern": "M*EM"}, LAYER, 0, 2 * STATE),
    "Falcon-H1": (MAMBA, 4 * LAYER, 0, 4 * STATE),
    "Qwen3.5": (DELTA_NET | {"full_attention_interval": 4}, LAYER, 0, 3 * STATE),
    "LFM2": ({"full_attn_idxs": [1, 3], "conv_L_cache": 3}, 2 * LAYER, 0, 2 * 2 * 64),
    "Kimi": (LATENT | {"linear_attn_config": KDA}, 32 * 2, 0, 3 * (16 * 8 + 3 * 3 * 16)),
    "DeepSeek V3.2": (LATENT | {"index_head_dim": 8}, 4 * (32 * 2 + 12), 0, 0),
    "GLM-5.2": (LATENT | {"index_head_dim": 8, "indexer_types": ["full", "shared"] * 2}, 4 * 32 * 2 + 2 * 12, 0, 0),
    "MiniMax": (
        {"sparse_attention_config": {"sparse_attention_freq": [0, 1, 1, 1], "sparse_index_dim": 8}},
        4 * LAYER + 3 * 8 * 2,
        0,
        0,
    ),
    "DeepSeek V4": (
        WINDOW | {"compress_ratios": [0, 4, 128, 4], "qk_rope_head_dim": 8, "index_head_dim": 8},
        2 * (32 + 12) / 4 + 32 / 128,
        0,
        0,
    ),
}


@pytest.mark.parametrize("family", LAYOUTS)
def test_a_small_model_of_each_layout_has_the_cache_of_its_layers(family):
    keys, *expected = LAYOUTS[family]
    shape = shape_of_config(PLAIN | keys)
    assert [cache_of(shape, "llama.cpp").per_token, shape.sliding_layers, shape.state_elements] == expected


def test_a_decoder_needs_the_length_of_its_encoders_output():
    config = {"is_encoder_decoder": True, "d_model": 384, "decoder_layers": 2, "decoder_attention_heads": 6}
    config |= {"num_hidden_layers": 4, "vocab_size": 51865, "max_target_positions": 448}
    shape = shape_of_config(config | {"max_source_positions": 1500})
    assert (shape.layers, shape.head_dim, shape.context, shape.encoder_tokens) == (2, 64, 448, 1500)
    assert shape_of_config(config) is None


@given(
    st.dictionaries(st.sampled_from(CONFIG_KEYS), JSON, max_size=3),
    st.dictionaries(st.sampled_from(GGUF_KEYS), JSON, max_size=3),
    st.sampled_from(["plain", "vllm", "sglang", "llama.cpp"]),
)
def test_any_configuration_has_no_shape_or_one_with_a_cache(config, own, rules):
    metadata = {f"gemma3.{key}": value for key, value in (GGUF | own).items()} | {"general.architecture": "gemma3"}
    shapes = shape_of_config(PLAIN | config), shape_of_gguf(metadata)
    assert all(shape is None or cache_of(shape, rules).of(512) > 0 for shape in shapes)
