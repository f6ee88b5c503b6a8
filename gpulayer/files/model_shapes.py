"""Find a transformer's dimensions in its config.json, or in its GGUF metadata. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from gpulayer.files.gguf_header import TOKENS
from gpulayer.model.model_shape import Shape

# Published configurations of these types leave out what equals the defaults of transformers.
_DEFAULTS: Mapping[str, Mapping[str, int]] = {
    "gemma3_text": {
        "num_attention_heads": 8,
        "num_key_value_heads": 4,
        "head_dim": 256,
        "vocab_size": 262208,
        "max_position_embeddings": 131072,
        "sliding_window_pattern": 6,
    },
}


def shape_of_config(config: Mapping[str, Any]) -> Shape | None:
    """Return None if a dimension is missing or unusable."""
    text = next((config[key] for key in ("text_config", "llm_config") if isinstance(config.get(key), dict)), config)
    keys = {**config, **_DEFAULTS.get(str(text.get("model_type")), {}), **text}

    def first(*names: str) -> Any:
        # Some models have a value for each layer.
        found = next((keys[name] for name in names if keys.get(name)), 0)
        found = max(found) if isinstance(found, list) else found
        found = int(found) if isinstance(found, float) and found.is_integer() else found
        if not isinstance(found, int):
            raise TypeError(names[0])
        return found

    try:
        layers, heads = (
            first("num_hidden_layers", "n_layer", "n_layers"),
            first("num_attention_heads", "n_head", "n_heads"),
        )
        kinds = list(keys.get("layer_types") or ())
        sliding = sum(each in ("sliding_attention", "chunked_attention") for each in kinds)
        stateful = sum(each in ("linear_attention", "mamba", "conv") for each in kinds)
        if not kinds and (period := first("sliding_window_pattern")):
            sliding = layers - layers // period
        if not kinds and (period := first("full_attention_interval")):
            stateful = layers - layers // period
        key_heads, key_dim = first("linear_num_key_heads"), first("linear_key_head_dim")
        values = first("linear_num_value_heads") * first("linear_value_head_dim")
        convolution = max(0, first("linear_conv_kernel_dim") - 1) * (2 * key_heads * key_dim + values)
        found = {
            "layers": layers,
            "heads": heads,
            "kv_heads": first("num_key_value_heads") or (1 if keys.get("multi_query") else heads),
            "head_dim": first("head_dim") or first("hidden_size", "n_embd", "dim") // heads,
            "vocabulary": first("vocab_size"),
            "context": first("max_position_embeddings", "n_positions", "seq_length"),
            "sliding_layers": sliding,
            "stateful_layers": stateful,
            "state_elements": stateful * (values * key_dim + convolution),
            "latent": first("kv_lora_rank") and first("kv_lora_rank") + first("qk_rope_head_dim"),
            "has_experts": bool(first("num_experts", "num_local_experts", "n_routed_experts")),
        }
        if keys.get("is_encoder_decoder") or sliding + stateful > layers or stateful == layers:
            return None
        return msgspec.convert(found, Shape)
    except (TypeError, ZeroDivisionError, msgspec.ValidationError):
        return None


def shape_of_gguf(metadata: Mapping[str, Any]) -> Shape | None:
    prefix = f"{metadata.get('general.architecture')}."
    own = {key.removeprefix(prefix): value for key, value in metadata.items() if key.startswith(prefix)}
    names = {
        "num_hidden_layers": "block_count",
        "num_attention_heads": "attention.head_count",
        "num_key_value_heads": "attention.head_count_kv",
        "head_dim": "attention.key_length",
        "hidden_size": "embedding_length",
        "max_position_embeddings": "context_length",
        "kv_lora_rank": "attention.kv_lora_rank",
        "qk_rope_head_dim": "rope.dimension_count",
        "num_experts": "expert_count",
        "full_attention_interval": "full_attention_interval",
        "linear_num_key_heads": "ssm.group_count",
        "linear_key_head_dim": "ssm.state_size",
        "linear_value_head_dim": "ssm.inner_size",
        "linear_conv_kernel_dim": "ssm.conv_kernel",
    }
    config = {name: own.get(key) for name, key in names.items()}
    if isinstance(kv_heads := config["num_key_value_heads"], list):
        config["layer_types"] = ["full_attention" if each else "linear_attention" for each in kv_heads]
    return shape_of_config(
        config | {"linear_num_value_heads": 1, "vocab_size": own.get("vocab_size") or metadata.get(TOKENS)}
    )
