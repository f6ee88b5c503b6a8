"""Models are told apart, only what is served is selected, and malformed files are refused."""

import json
import os
import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gpulayer.files.serving.model_files import describe
from gpulayer.files.transfers.staging import Staging
from gpulayer.files.weights.weight_scan import sizes_in
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.trees.weights import Reference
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
    parts = [f"Q8_0/m-Q8_0-0000{n}-of-00002.gguf" for n in (1, 2)]
    files = dict.fromkeys([*parts, "m-Q4_K_M.gguf", "m-Q4_K_S.gguf", "m.[f16].gguf"], gguf())
    assert (selected(files), selected(files, "q8_0")) == (["m-Q4_K_M.gguf"], parts)
    assert selected(files, "m.[f16].gguf") == ["m.[f16].gguf"]
    assert described(files, "Q8_0").main_file == parts[0]
    with pytest.raises(InvalidRequest, match="no GGUF file for Q2_K") as raised:
        described(files, "Q2_K")
    assert "Q4_K_M, Q4_K_S, Q8_0" in raised.value.hint


@pytest.mark.parametrize("draft", ["MTP/m-Q8_0.gguf", "MTP/m-Q8_0-MTP.gguf", "mtp-m-Q8_0.gguf", "a-draft-Q8_0.gguf"])
def test_a_draft_model_is_served_only_by_its_name(draft):
    """The first file with the quantization was taken, and MTP/ sorts before the model."""
    files = {"m-Q8_0.gguf": gguf() + bytes(1000), draft: gguf(), draft.replace("Q8_0", "Q4_K_M"): gguf()}
    assert selected(files, "Q8_0") == selected(files) == ["m-Q8_0.gguf"]
    assert selected(files, draft) == [draft]


def test_a_whole_model_may_have_mtp_in_its_name():
    assert selected({"m-MTP-Q4_K_M.gguf": gguf() + bytes(10**4), "mtp-m-Q4_K_M.gguf": gguf()}) == ["m-MTP-Q4_K_M.gguf"]


def test_a_model_that_is_there_whole_and_in_parts_is_fetched_once():
    files = dict.fromkeys(["m-q4_k_m.gguf", *(f"m-q4_k_m-0000{n}-of-00002.gguf" for n in (1, 2))], gguf())
    assert selected(files) == ["m-q4_k_m.gguf"]


def test_the_user_chooses_between_two_models_of_one_quantization():
    with pytest.raises(InvalidRequest, match="2 models in Q8_0") as raised:
        described(dict.fromkeys(["m-1b-Q8_0.gguf", "m-7b-Q8_0.gguf"], gguf()))
    assert "m-1b-Q8_0.gguf, m-7b-Q8_0.gguf" in raised.value.hint


@pytest.mark.parametrize(
    ("projectors", "expected"),
    [
        (["mmproj-BF16.gguf", "mmproj-F16.gguf", "mmproj-F32.gguf"], "mmproj-F16.gguf"),
        (["mmproj-m-1b-f16.gguf", "mmproj-m-7b-Q8_0.gguf"], "mmproj-m-7b-Q8_0.gguf"),
        (["m-7b.mmproj-Q8_0.gguf", "m-7b.mmproj-f16.gguf"], "m-7b.mmproj-f16.gguf"),
    ],
)
def test_a_vision_model_gets_its_own_projector(projectors, expected):
    files = {"m-7b-Q4_K_M.gguf": gguf()} | dict.fromkeys(projectors, gguf("clip"))
    facts = described(files)
    assert (facts.projector_file, facts.has_vision) == (expected, True)
    assert selected(files) == sorted(["m-7b-Q4_K_M.gguf", expected])
    assert facts.weight_bytes == len(gguf()) + len(gguf("clip"))


@pytest.mark.parametrize("usual", [{}, in_parts(1, 2, 3) | INDEX])
@pytest.mark.parametrize("tokenizer", ["tekken.json", "tokenizer.model.v7"])
def test_a_model_with_only_mistrals_tokenizer_gets_mistrals_weights(usual, tokenizer):
    """It was a completion model, without the file by which vLLM selects that tokenizer."""
    params = {"dim": 512, "n_layers": 4, "n_heads": 8, "n_kv_heads": 2, "vocab_size": 32000, "vision_encoder": {"a": 1}}
    own = {"params.json": json.dumps(params).encode(), tokenizer: b"{}", "consolidated.safetensors": safetensors()}
    facts = described(own | usual)
    assert (facts.task, facts.has_vision, facts.shape.kv_heads) == ("chat", True, 2)
    assert {*own} <= {*selected(own | usual)} <= {*own, "config.json", *INDEX}
    assert facts.weight_bytes == len(safetensors())


def test_the_repositories_of_a_models_code_are_found():
    files = chat_model(auto_map={"AutoConfig": "org/code--configuration.Config", "AutoModel": "modeling.Model"})
    tokenizer = {"auto_map": {"AutoTokenizer": ["org/tokens--tokenization.Tokenizer", None]}}
    facts = described(files | {"tokenizer_config.json": json.dumps(tokenizer).encode()})
    assert (facts.has_code, facts.code_repositories) == (True, ("org/code", "org/tokens"))
    assert described(chat_model(auto_map={"AutoModel": "../../etc--a.B"})).code_repositories == ()


@pytest.mark.parametrize(
    "files",
    [
        {"chat_template.jinja": b"\xef\xbb\xbfT"},
        {"chat_template.json": b'{"chat_template": "T"}'},
        {
            "tokenizer_config.json": b'{"chat_template": [{"name": "rag", "template": "R"}, '
            b'{"name": "tool_use", "template": "T"}]}'
        },
        {"tokenizer_config.json": b"{}", "additional_chat_templates/tool_use.jinja": b"T"},
    ],
)
def test_the_chat_template_is_found_wherever_transformers_finds_it(files):
    assert described(chat_model() | files).template == "T"
    assert {*files} <= {*selected(chat_model() | files)}


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        (chat_model(text_config={"quantization_config": {"quant_method": "AWQ"}}), ("awq", "")),
        (chat_model() | {"hf_quant_config.json": b'{"quantization": {"quant_algo": "NVFP4"}}'}, ("modelopt", "nvfp4")),
        (chat_model(quantization={"group_size": 64, "bits": 4}), ("mlx", "")),
        (chat_model(quantization_config={"load_in_4bit": True}), ("bitsandbytes", "")),
    ],
)
def test_the_quantization_is_found_wherever_its_tool_writes_it(files, expected):
    assert (described(files).quantization, described(files).number_format) == expected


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
        ({"a-00001-of-00002.gguf": gguf(), "a-00002-of-00002.gguf": b"version https://git-lfs"}, "Git LFS pointer"),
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


def test_the_directories_of_git_and_of_a_download_are_no_weights(tmp_path):
    for name in (".git", ".cache", "tokenizer"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "config").write_text("{}")
    assert sizes_in(Reference("file", str(tmp_path))) == {"tokenizer/config": 2}


def test_links_to_directories_are_followed_unless_they_lead_back(tmp_path):
    for name in ("model", "tokenizer"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "a.json").write_text("{}")
    for link, target in {"model/linked": "tokenizer", "tokenizer/back": "model", "model/up": "."}.items():
        (tmp_path / link).symlink_to(tmp_path / target)
    assert sizes_in(Reference("file", str(tmp_path / "model"))) == {"a.json": 2, "linked/a.json": 2}


@pytest.mark.parametrize("pattern", ["model.gguf", "model-?????-of-00002.gguf", "gguf/*"])
def test_a_directory_that_no_pattern_can_match_is_not_entered(pattern, tmp_path, monkeypatch):
    """`serve ~/model.gguf` read the whole home directory, and failed at anything in it that it could not list."""
    name = pattern.replace("?", "1").replace("*", "deeper/model.gguf")
    for path in (tmp_path / name, tmp_path / "unrelated/file"):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("x")
    listed, scandir = [], os.scandir
    monkeypatch.setattr(os, "scandir", lambda path: listed.append(path) or scandir(path))
    assert sizes_in(Reference("file", str(tmp_path), patterns=(pattern,))) == {name: 1}
    assert str(tmp_path / "unrelated") not in listed


@given(st.lists(st.text("ab/*?[]!", min_size=1, max_size=5), max_size=2), st.text("ab/", max_size=3), st.text("ab/"))
def test_no_selected_file_is_below_a_directory_that_is_skipped(patterns, directory, rest):
    reference = Reference("file", "/", patterns=tuple(patterns))
    assert reference.may_select_below(directory) or not reference.selects(f"{directory}/{rest}")


VALUES = st.recursive(st.none() | st.integers(-2, 2**70) | st.floats() | st.text(max_size=3), st.lists, max_leaves=3)
KEYS = [*LLAMA, "text_config", "layer_types", "kv_lora_rank", "quantization_config", "full_attention_interval"]
KEYS += ["auto_map", "id2label", "model_type", "quantization", "vision_config"]


@given(st.dictionaries(st.sampled_from(KEYS), VALUES), st.integers(0, 300), st.binary(min_size=1, max_size=8))
def test_any_damage_gives_facts_or_a_clear_error(config, at, noise):
    whole = gguf()
    for files in (chat_model(**config), {"a.gguf": whole[:at] + noise + whole[at + len(noise) :]}):
        try:
            is_handled = described(files).weight_bytes > 0
        except InvalidRequest as error:
            is_handled = bool(error.hint)
        assert is_handled


def test_an_unfinished_copy_is_no_part_of_a_model(tmp_path):
    (tmp_path / "config.json").write_text("{}")
    with Staging(str(tmp_path), ["key"]):
        assert sizes_in(Reference("file", str(tmp_path))) == {"config.json": 2}
