"""Models are told apart, only what is served is selected, and malformed files are refused."""

import json
import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gpulayer.files.model_files import describe
from gpulayer.files.weight_scan import sizes_in
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.weights import Reference
from tests.fakes.hub import LLAMA, chat_model, gguf, safetensors

PARTS = {number: f"model-0000{number}-of-00003.safetensors" for number in (1, 2, 3)}
INDEX = {"model.safetensors.index.json": json.dumps({"weight_map": PARTS}).encode()}


def in_parts(*numbers):
    return {"config.json": json.dumps(LLAMA).encode()} | {PARTS[number]: safetensors() for number in numbers}


def described(files, quantization=""):
    return describe(
        {path: len(each) for path, each in files.items()}, lambda path, a, b: files[path][a:b], quantization
    )


def selected(files, quantization=""):
    return sorted(filter(Reference("hf", "a/b", "", described(files, quantization).patterns).selects, files))


def test_one_quantization_is_selected():
    """Case M4."""
    parts = [f"Q8_0/m-Q8_0-0000{n}-of-00002.gguf" for n in (1, 2)]
    files = dict.fromkeys([*parts, "m-Q4_K_M.gguf", "m-Q4_K_S.gguf", "m.[f16].gguf", "mmproj-F16.gguf"], gguf())
    assert (selected(files), selected(files, "q8_0")) == (["m-Q4_K_M.gguf"], parts)
    assert selected(files, "m.[f16].gguf") == ["m.[f16].gguf"]
    assert described(files, "Q8_0").main_file == parts[0]
    with pytest.raises(InvalidRequest, match="no GGUF file for Q2_K") as raised:
        described(files, "Q2_K")
    assert "Q4_K_M, Q4_K_S, Q8_0" in raised.value.hint


def test_one_copy_of_the_weights_is_selected():
    parts = [f"model-0000{n}-of-00002.safetensors" for n in (1, 2)]
    others = [
        "consolidated.safetensors",
        "model-00001-of-00003.safetensors",
        "pytorch_model.bin",
        "original/params.json",
    ]
    index = json.dumps({"weight_map": dict(zip("ab", parts, strict=True))}).encode()
    files = {"config.json": json.dumps(LLAMA).encode(), "model.safetensors.index.json": index, "code.py": b""}
    files |= dict.fromkeys([*parts, *others], safetensors())
    assert selected(files) == ["config.json", *parts, "model.safetensors.index.json"]


@pytest.mark.parametrize(
    ("files", "task"),
    [
        (chat_model(), "chat"),
        (chat_model() | {"tokenizer_config.json": b"{}"}, "completion"),
        (chat_model() | {"modules.json": b'[{"path": ""}, {"path": "1_Pooling"}]'}, "embedding"),
        (chat_model(architectures=["BertModel"]), "embedding"),
        (chat_model(architectures=["BertForSequenceClassification"]), "rerank"),
        ({"a.gguf": gguf()}, "chat"),
        ({"a.gguf": gguf("bert", pooling_type=1)}, "embedding"),
        ({"a.gguf": gguf("qwen3", pooling_type=4)}, "rerank"),
    ],
)
def test_tasks_are_told_apart(files, task):
    assert (described(files).task, described(files).shape.layers, described(files).shape.head_dim) == (task, 4, 64)


@pytest.mark.parametrize(
    ("files", "problem"),
    [
        (chat_model() | {"model.safetensors": struct.pack("<Q", 2**40)}, "and the limit is"),
        (chat_model() | {"model.safetensors": safetensors()[:-1]}, "is not inside the file"),
        (chat_model() | {"model.safetensors": b"version https://git-lfs"}, "is a Git LFS pointer"),
        ({"a.gguf": b"version https://git-lfs"}, "is a Git LFS pointer"),
        (chat_model() | {"model.safetensors": safetensors()[:20]}, "ends inside its header"),
        (in_parts(1, 3) | INDEX, "lacks 1 of 3 parts, such as 'model-00002-of"),
        (in_parts(1, 3), "is one of 3 parts, of which it has 2"),
        (in_parts(1, 2, 3) | {PARTS[2]: safetensors()[:500]}, "00002-of-00003.safetensors' is malformed"),
        ({"a-00001-of-00002.gguf": gguf()}, "is one of 2 parts, of which it has 1"),
        (chat_model() | {"model.safetensors": b""}, "malformed"),
        (chat_model() | {"config.json": b"[" * 10**5}, "JSON is invalid"),
        (chat_model() | {"config.json": b"[]"}, "not an object"),
        ({"a.gguf": gguf()[:40]}, "ends inside"),
        ({"a.gguf": gguf()[:24] + struct.pack("<Q", 2**60)}, "larger than 32 MiB"),
        ({"a.gguf": b"GGUF\0\0\0\3"}, "not little-endian"),
    ],
)
def test_malformed_files_are_refused(files, problem):
    with pytest.raises(InvalidRequest, match=problem):
        described(files)


def test_harmless_oddities_are_accepted():
    assert described(chat_model(max_position_embeddings=4096.0)).shape.context == 4096
    assert selected({"m-Q4_K_M.gguf": gguf(), "._m-Q4_K_M.gguf": b"\0\5\x16\7"}) == ["m-Q4_K_M.gguf"]
    converted = in_parts() | INDEX | {"model-00001-of-00001.safetensors": safetensors()}
    assert described(converted).weight_bytes == len(safetensors())


def test_links_to_directories_are_followed_unless_they_lead_back(tmp_path):
    for name in ("model", "tokenizer"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "a.json").write_text("{}")
    for link, target in {"model/linked": "tokenizer", "tokenizer/back": "model", "model/up": "."}.items():
        (tmp_path / link).symlink_to(tmp_path / target)
    assert sizes_in(Reference("file", str(tmp_path / "model"))) == {"a.json": 2, "linked/a.json": 2}


VALUES = st.recursive(st.none() | st.integers(-2, 2**70) | st.floats() | st.text(max_size=3), st.lists, max_leaves=3)
KEYS = [*LLAMA, "text_config", "layer_types", "kv_lora_rank", "quantization_config", "full_attention_interval"]


@given(st.dictionaries(st.sampled_from(KEYS), VALUES), st.integers(0, 300), st.binary(min_size=1, max_size=8))
def test_any_damage_gives_facts_or_a_clear_error(config, at, noise):
    whole = gguf()
    for files in (chat_model(**config), {"a.gguf": whole[:at] + noise + whole[at + len(noise) :]}):
        try:
            is_handled = described(files).weight_bytes > 0
        except InvalidRequest as error:
            is_handled = bool(error.hint)
        assert is_handled
