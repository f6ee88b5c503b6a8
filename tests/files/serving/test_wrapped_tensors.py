"""transformers served a checkpoint with a wrapper's tensor names as ready, with random weights."""

import json
import struct
from fnmatch import fnmatch

import pytest

from gpulayer.core.serving.families import support_of
from gpulayer.files.serving.model_files import describe
from tests.fakes.hub import chat_model


def support(tensors, engine="transformers", **config):
    entry = {"dtype": "U8", "shape": [1], "data_offsets": [0, 1]}
    header = json.dumps({"__metadata__": {"format": "pt"}} | dict.fromkeys(tensors.split(), entry)).encode()
    weights = struct.pack("<Q", len(header)) + header + b"\0"
    files = chat_model(**config) | {"model.safetensors": weights, "tokenizer.json": b"{}"}
    facts = describe({path: len(each) for path, each in files.items()}, lambda path, a, b: files[path][a:b])
    return support_of(facts, engine, "", [])


@pytest.mark.parametrize(
    "tensor",
    [
        "_orig_mod.model.norm.weight",
        "model._orig_mod.norm.weight",
        "module.model.norm.weight",
        "base_model.model.model.norm.weight",
        "model.layers.0.self_attn.q_proj.base_layer.weight",
    ],
)
def test_a_model_that_was_saved_in_a_wrapper_is_refused(tensor):
    assert "random weights" in support(tensor).lacks


def test_other_names_engines_and_a_models_own_code_are_left_alone():
    assert not support("model.conv_module.norm.weight").lacks
    assert not support("module.norm.weight", "vllm").lacks
    assert not support("module.norm.weight", auto_map={"AutoModel": "own.Model"}).lacks


def test_a_wrapped_head_beside_a_whole_model_is_left_alone():
    assert not support("model.norm.weight module.value_head.weight").lacks


def test_an_earlier_adapters_configuration_is_not_served_with_a_whole_model():
    files = chat_model() | {"adapter_config.json": b'{"r": 8}'}
    facts = describe({path: len(each) for path, each in files.items()}, lambda path, a, b: files[path][a:b])
    assert not any(fnmatch("adapter_config.json", pattern) for pattern in facts.patterns)
