"""The stand-in for vLLM refuses what vLLM refuses, and accepts the plan."""

import json

import pytest

from gpulayer.files.serving.model_shapes import shape_of_config
from tests.core.serving.sizes import gpus, model, sized
from tests.serving.stand_in_engine import check_start, parse, refusal_of

HYBRID = {
    **{"num_hidden_layers": 32, "num_attention_heads": 16, "num_key_value_heads": 4, "head_dim": 256},
    **{"vocab_size": 248320, "max_position_embeddings": 32768},
    **{"linear_num_key_heads": 16, "linear_num_value_heads": 64, "linear_conv_kernel_dim": 4},
    **{"linear_key_head_dim": 128, "linear_value_head_dim": 128},
    "layer_types": ["linear_attention", "linear_attention", "linear_attention", "full_attention"] * 8,
}


def test_a_hybrid_model_starts_only_with_the_sequences_of_its_plan(tmp_path):
    (tmp_path / "config.json").write_text(json.dumps(HYBRID))
    words = sized(model(shape_of_config(HYBRID), 6), gpus(1, 24), gpus_milli=500).words(tmp_path)
    check_start(parse(words))
    at = words.index("--max-num-seqs")
    with pytest.raises(ValueError, match=r"max_num_seqs \(256\) exceeds"):
        check_start(parse(words[:at] + words[at + 2 :]))


def test_an_unknown_option_and_tools_without_a_parser_are_refused():
    with pytest.raises(SystemExit):
        parse(["serve", "m", "--max-modle-len", "1"])
    parsers = ["--enable-auto-tool-choice", "--tool-call-parser", "hermes"]
    assert refusal_of({"tools": [{}]}, parse(["serve", "m"]))[0] == 400
    assert refusal_of({"tools": [{}]}, parse(["serve", "m", *parsers])) is None
