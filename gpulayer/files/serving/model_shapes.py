"""Find a transformer's dimensions in its config.json, or in its GGUF metadata. Pure."""

from collections.abc import Mapping
from typing import Any

import msgspec

from gpulayer.files.serving.gguf_config import config_of_gguf
from gpulayer.files.serving.model_layers import Keys, caches_of, kinds_of, state_elements_of
from gpulayer.model.serving.model_shape import Shape

# Published configurations of these types leave out what equals the defaults of transformers.
_DEFAULTS: Mapping[str, Mapping[str, int]] = {
    "gemma2": {"sliding_window_pattern": 2},
    "gemma3_text": {
        "num_attention_heads": 8,
        "num_key_value_heads": 4,
        "head_dim": 256,
        "vocab_size": 262208,
        "max_position_embeddings": 131072,
        "sliding_window": 4096,
        "sliding_window_pattern": 6,
    },
    "llama4_text": {"attention_chunk_size": 8192, "sliding_window_pattern": 4},
}


def shape_of_config(config: Mapping[str, Any]) -> Shape | None:
    """Return None if a dimension is missing or unusable."""
    text = next((config[key] for key in ("text_config", "llm_config") if isinstance(config.get(key), dict)), config)
    keys = Keys({**config, **_DEFAULTS.get(str(text.get("model_type")), {}), **text})
    try:
        return msgspec.convert(_dimensions(keys), Shape)
    except TypeError, ValueError, ZeroDivisionError:  # msgspec's ValidationError is a ValueError
        return None


def shape_of_gguf(metadata: Mapping[str, Any]) -> Shape | None:
    try:
        return shape_of_config(config_of_gguf(metadata))
    except TypeError, ValueError:
        return None


def _dimensions(keys: Keys) -> dict[str, Any]:
    encoder_tokens = keys.number("max_source_positions") if keys.get("is_encoder_decoder") else 0
    if keys.get("is_encoder_decoder") and not encoder_tokens:
        raise ValueError("the encoder's output has no fixed length")
    kinds = kinds_of(keys)
    if not {"full", "sliding"} & set(kinds):
        raise ValueError("no layer has attention")
    experts = keys.number("num_experts", "num_local_experts", "n_routed_experts", "moe_num_experts")
    active = keys.get("expert_used_count")
    latent_rank = keys.number("kv_lora_rank")
    return {
        "layers": len(kinds),
        "heads": keys.heads,
        "kv_heads": keys.kv_heads,
        "head_dim": keys.head_dim,
        "vocabulary": keys.number("vocab_size"),
        "context": keys.number("max_target_positions", "max_position_embeddings", "n_positions", "seq_length"),
        "sliding_layers": kinds.count("sliding"),
        "stateful_layers": kinds.count("state"),
        # Falcon-H1 has no layers of that kind, but a state beside the attention of each layer.
        "state_elements": (kinds.count("state") or len(kinds)) * state_elements_of(keys),
        "latent": latent_rank and latent_rank + keys.number("qk_rope_head_dim"),
        "has_experts": bool(experts),
        "active_experts_part": active / experts if isinstance(active, int) and 0 < active < experts else 1.0,
        "caches": msgspec.to_builtins(caches_of(keys, kinds)),
        "has_fp8_cache": _has_fp8_cache(keys.table("quantization_config")),
        "encoder_tokens": encoder_tokens,
        "pools_last_token": bool(keys.get("pools_last_token")),
    }


def _has_fp8_cache(quantization: Keys) -> bool:
    scheme = quantization.table("kv_cache_scheme")
    is_read = str(quantization.get("quant_method")).startswith(("modelopt", "compressed-tensors"))
    return is_read and (scheme.get("type"), scheme.get("num_bits")) == ("float", 8)
