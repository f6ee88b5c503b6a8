"""Write a hollow GGUF file of Qwen3's architecture, quantized as Q4_K_M is."""

import math
import struct

from tests.serving.random_gguf import TOKENS

ALIGNMENT = 32
# The number of each of ggml's types, and its bytes for 256 weights.
F32, Q4_K, Q6_K = (0, 1024), (12, 144), (14, 210)
MOSTLY_Q4_K_M = 15
NORMAL, UNKNOWN, CONTROL, BYTE = 1, 2, 3, 6


def write(path, config, template):
    # All logits are zero, so a greedy request repeats the first token.
    tokens = ["a", *TOKENS]
    shape = {
        "block_count": config["num_hidden_layers"],
        "context_length": config["max_position_embeddings"],
        "embedding_length": config["hidden_size"],
        "feed_forward_length": config["intermediate_size"],
        "attention.head_count": config["num_attention_heads"],
        "attention.head_count_kv": config["num_key_value_heads"],
        "attention.key_length": config["head_dim"],
        "attention.value_length": config["head_dim"],
        "attention.layer_norm_rms_epsilon": config["rms_norm_eps"],
    }
    keys = {f"qwen3.{key}": value for key, value in shape.items()} | {
        "general.architecture": "qwen3",
        "general.file_type": MOSTLY_Q4_K_M,
        "tokenizer.chat_template": template,
        "tokenizer.ggml.model": "llama",
        "tokenizer.ggml.tokens": tokens,
        "tokenizer.ggml.token_type": [NORMAL, UNKNOWN, CONTROL, CONTROL, *[BYTE] * 256],
        "tokenizer.ggml.unknown_token_id": 1,
        "tokenizer.ggml.bos_token_id": 2,
        "tokenizer.ggml.eos_token_id": 3,
    }
    tensors = _tensors_of(config, len(tokens))
    header = b"GGUF" + struct.pack("<IQQ", 3, len(tensors), len(keys))
    header += b"".join(_text(key) + _value(value) for key, value in keys.items())
    offset = 0
    for name, ((number, block_bytes), sizes) in tensors.items():
        header += _text(f"{name}.weight") + struct.pack(f"<I{len(sizes)}QIQ", len(sizes), *sizes, number, offset)
        offset += _aligned(math.prod(sizes) * block_bytes // 256)
    with open(path, "wb") as file:
        file.write(header)
        file.truncate(_aligned(len(header)) + offset)


def _tensors_of(config, vocabulary):
    width, forward, head = config["hidden_size"], config["intermediate_size"], config["head_dim"]
    queries, keys = head * config["num_attention_heads"], head * config["num_key_value_heads"]
    layer = {
        **dict.fromkeys(("attn_norm", "ffn_norm"), (F32, [width])),
        **dict.fromkeys(("attn_q_norm", "attn_k_norm"), (F32, [head])),
        **dict.fromkeys(("ffn_gate", "ffn_up"), (Q4_K, [width, forward])),
        "attn_q": (Q4_K, [width, queries]),
        "attn_k": (Q4_K, [width, keys]),
        "attn_v": (Q6_K, [width, keys]),
        "attn_output": (Q4_K, [queries, width]),
        "ffn_down": (Q6_K, [forward, width]),
    }
    layers = {f"blk.{n}.{name}": each for n in range(config["num_hidden_layers"]) for name, each in layer.items()}
    return {"token_embd": (Q6_K, [width, vocabulary]), "output_norm": (F32, [width]), **layers}


def _aligned(size):
    return size + -size % ALIGNMENT


def _text(value):
    return struct.pack("<Q", len(value.encode())) + value.encode()


def _value(value):
    match value:
        case int():
            return struct.pack("<II", 4, value)
        case float():
            return struct.pack("<If", 6, value)
        case str():
            return struct.pack("<I", 8) + _text(value)
        case [str(), *_]:
            return struct.pack("<IIQ", 9, 8, len(value)) + b"".join(map(_text, value))
    return struct.pack(f"<IIQ{len(value)}i", 9, 5, len(value), *value)
