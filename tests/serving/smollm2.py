"""Provide SmolLM2-135M-Instruct as a GGUF file for llama-server: downloaded and converted once, without PyTorch."""

import json
import os
from pathlib import Path

import pytest

from tests.cache import CACHE

REPOSITORY = "HuggingFaceTB/SmolLM2-135M-Instruct"
CACHED = CACHE / "smollm2.gguf"


def model_path():
    """Return the model's path. Skips the test if it cannot be built here."""
    if not CACHED.exists():
        for module in ("gguf", "safetensors"):
            pytest.importorskip(module, reason=f"{module} is not installed: pip install '.[dev-models]'")
        hub = pytest.importorskip("huggingface_hub", reason="pip install '.[dev-models]'")
        try:
            source = hub.snapshot_download(REPOSITORY, allow_patterns=["*.json", "merges.txt", "model.safetensors"])
        except Exception as error:  # noqa: BLE001  (the hub's libraries raise many types without a network)
            pytest.skip(f"{REPOSITORY} cannot be downloaded: {error!r}")
        CACHED.parent.mkdir(parents=True, exist_ok=True)
        unfinished = CACHED.with_suffix(f".{os.getpid()}")
        convert(Path(source), unfinished)
        unfinished.rename(CACHED)
    return CACHED


def convert(source, target):
    import gguf

    config = json.loads((source / "config.json").read_text())
    writer = gguf.GGUFWriter(target, "llama")
    writer.add_name(REPOSITORY)
    writer.add_file_type(gguf.LlamaFileType.MOSTLY_F16)
    for add, key in (
        (writer.add_block_count, "num_hidden_layers"),
        (writer.add_context_length, "max_position_embeddings"),
        (writer.add_embedding_length, "hidden_size"),
        (writer.add_feed_forward_length, "intermediate_size"),
        (writer.add_head_count, "num_attention_heads"),
        (writer.add_head_count_kv, "num_key_value_heads"),
        (writer.add_layer_norm_rms_eps, "rms_norm_eps"),
        (writer.add_rope_freq_base, "rope_theta"),
        (writer.add_vocab_size, "vocab_size"),
    ):
        add(config[key])
    head_size = config["hidden_size"] // config["num_attention_heads"]
    writer.add_rope_dimension_count(head_size)
    add_tokenizer(writer, source)
    names = gguf.get_tensor_name_map(gguf.MODEL_ARCH.LLAMA, config["num_hidden_layers"])
    for name, weights in tensors(source, head_size):
        writer.add_tensor(names.get_name(name, try_suffixes=(".weight",)), weights)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


def add_tokenizer(writer, source):
    import gguf

    tokenizer = json.loads((source / "tokenizer.json").read_text())
    ids = tokenizer["model"]["vocab"]
    tokens = sorted(ids, key=ids.get)
    control = {token["content"] for token in tokenizer["added_tokens"] if token["special"]}
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("smollm")
    writer.add_token_list(tokens)
    writer.add_token_types([gguf.TokenType.CONTROL if each in control else gguf.TokenType.NORMAL for each in tokens])
    gguf.SpecialVocab(source, load_merges=True).add_to_gguf(writer)


def tensors(source, head_size):
    import numpy
    import safetensors

    for name, stored in safetensors.deserialize((source / "model.safetensors").read_bytes()):
        assert stored["dtype"] == "BF16"
        # A bfloat16 is the upper half of a float32.
        bits = numpy.frombuffer(stored["data"], numpy.uint16).astype(numpy.uint32) << 16
        weights = bits.view(numpy.float32).reshape(stored["shape"])
        if name.endswith(("q_proj.weight", "k_proj.weight")):
            # Transformers stores each head's rotary pairs as two halves; llama.cpp interleaves them.
            halves = weights.reshape(-1, 2, head_size // 2, weights.shape[1])
            weights = halves.transpose(0, 2, 1, 3).reshape(weights.shape)
        yield name, weights.astype(numpy.float16 if weights.ndim == 2 else numpy.float32)
