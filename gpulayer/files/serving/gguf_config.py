"""Translate GGUF metadata into the keys of a config.json, as llama.cpp reads it. Pure.

Raises TypeError or ValueError.
"""

from collections.abc import Mapping
from typing import Any

from gpulayer.files.serving.gguf_header import TOKENS
from gpulayer.files.serving.model_layers import Keys

_NAMES = {
    "num_attention_heads": "attention.head_count",
    "num_key_value_heads": "attention.head_count_kv",
    "head_dim": "attention.key_length",
    "v_head_dim": "attention.value_length",
    "swa_head_dim": "attention.key_length_swa",
    "swa_v_head_dim": "attention.value_length_swa",
    "sliding_window": "attention.sliding_window",
    "num_kv_shared_layers": "attention.shared_kv_layers",
    "hidden_size": "embedding_length",
    "max_position_embeddings": "context_length",
    "kv_lora_rank": "attention.kv_lora_rank",
    "qk_rope_head_dim": "rope.dimension_count",
    "num_experts": "expert_count",
    "expert_used_count": "expert_used_count",
    "full_attention_interval": "full_attention_interval",
    "mamba_d_ssm": "ssm.inner_size",
    "mamba_d_state": "ssm.state_size",
    "mamba_n_groups": "ssm.group_count",
    "mamba_d_conv": "ssm.conv_kernel",
    "conv_L_cache": "shortconv.l_cache",
}
# Every nth layer has full attention. llama.cpp knows that by the architecture, and the files do not say it.
_SLIDING_PERIODS = {"gemma2": 2, "gemma3": 6, "gemma3n": 5, "gpt-oss": 2, "cohere2": 4, "olmo2": 4, "llama4": 4}
_LLAMA4_WINDOW = 8192
_POOLING_LAST = 3


def config_of_gguf(metadata: Mapping[str, Any]) -> dict[str, Any]:
    architecture = str(metadata.get("general.architecture"))
    prefix = f"{architecture}."
    own = Keys({key.removeprefix(prefix): value for key, value in metadata.items() if key.startswith(prefix)})
    config = {name: own.get(key) for name, key in _NAMES.items()} | {
        # The last blocks may only draft further tokens.
        "num_hidden_layers": own.number("block_count") - own.number("nextn_predict_layers"),
        "vocab_size": own.get("vocab_size") or metadata.get(TOKENS),
        "layer_types": _layer_types(architecture, own),
        "pools_last_token": own.get("pooling_type") == _POOLING_LAST,
    }
    if architecture == "llama4" and config["sliding_window"] is None:
        config["sliding_window"] = _LLAMA4_WINDOW
    if config["sliding_window"] and not own.each("attention.sliding_window_pattern"):
        period = own.number("attention.sliding_window_pattern") or _SLIDING_PERIODS.get(architecture)
        config["sliding_window_pattern"] = period
    if head_dim := own.number("kda.head_dim"):
        heads = own.number("attention.head_count")
        kernel = own.number("ssm.conv_kernel")
        config["linear_attn_config"] = {"num_heads": heads, "head_dim": head_dim, "short_conv_kernel_size": kernel}
    return config


def _layer_types(architecture: str, own: Keys) -> list[str]:
    """Return nothing if the layers are alike, or repeat with a period."""
    if flags := own.each("attention.sliding_window_pattern"):
        return ["sliding_attention" if flag else "full_attention" for flag in flags]
    kv_heads = own.each("attention.head_count_kv")
    if all(kv_heads):
        return []
    has_states = own.number("ssm.conv_kernel", "shortconv.l_cache")
    # A layer of Nemotron-H does one thing: attention, a state, or feed-forward.
    widths = own.each("feed_forward_length") if architecture.startswith("nemotron_h") else []
    only_forward = {layer for layer, width in enumerate(widths) if width}
    types = []
    for layer, heads in enumerate(kv_heads):
        if heads:
            types.append("full_attention")
        elif has_states and layer not in only_forward:
            types.append("mamba")
        else:
            types.append("mlp")
    return types
