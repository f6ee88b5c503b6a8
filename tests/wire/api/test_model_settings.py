"""How a request merges into a served model's settings, and what a restoring command may show."""

import pytest

from gpulayer.model.serving.engine_arguments import merge_arguments
from gpulayer.wire.api.dropped_settings import dropped_by, restoring_arguments
from gpulayer.wire.api.job_spec import spec_from_json
from gpulayer.wire.api.model_settings import merge_settings

EMPTY = {"engine": None, "declaration": None, "families": [], "lora": [], "arguments": [], "unset": [], "options": {}}


@pytest.mark.parametrize(
    ("old", "new", "result"),
    [
        ("--temp 1 --seed -1", "--temp=2", "--seed -1 --temp=2"),
        ("--temp 1 --seed -1", "--temp 1", "--temp 1 --seed -1"),
        ("-c 1 --top_k 2", "--ctx-size 3 --top-k 4", "--ctx-size 3 --top-k 4"),
        ("--no-mmap -ot a -ot b", "--mmap -ot c", "--mmap -ot c"),
        ("--top-k 1", "--top 2", "--top-k 1 --top 2"),
        ("a --fast", "b", "b --fast"),
    ],
)
def test_arguments_merge_by_name(old, new, result):
    assert merge_arguments(old.split(), new.split()) == result.split()


@pytest.mark.parametrize(
    ("old", "new", "kept"),
    [
        ({"public": True, "expose_port": 80}, {"private": True}, {}),
        ({"private": True}, {"shared": False}, {"private": True}),
        ({"min_replicas": 1, "priority": 2}, {"replicas": 2}, {"priority": 2}),
        ({"replicas": 2}, {"min_replicas": 0}, {}),
        ({"keep_warm": True}, {"scale_down_after_seconds": 5}, {}),
        ({"accelerator": "cpu"}, {"gpus": 1}, {}),
        ({"accelerator": "rocm"}, {"gpus": 1}, {"accelerator": "rocm"}),
    ],
)
def test_an_option_displaces_only_its_opposites(old, new, kept):
    assert merge_settings({"options": old, "arguments": []}, EMPTY | {"options": new})["options"] == kept | new


@pytest.mark.parametrize(
    "secret", ["--hf-token S", "-hft S", "--api_key=S", '--config {"access_key":"S"}', "--trace http://u:S@localhost"]
)
def test_the_restoring_command_has_no_secret(secret):
    plain = {"kind": "service", "command": ["sh"]}
    options = {"env": {"A": "S"}, "setup": "login S"}
    settings = {"options": options, "arguments": [*secret.split(), "--max-num-batched-tokens", "9"]}
    dropped = dropped_by(EMPTY, settings, spec_from_json(plain | options), spec_from_json(plain))
    assert (len(dropped), restoring_arguments(dropped)) == (4, ["--", "--max-num-batched-tokens", "9"])


@pytest.mark.parametrize(
    ("named", "usual"),
    [
        ({"weights": ["env://vllm==0.37.0"]}, {"weights": ["env://vllm==0.36.0"]}),
        ({"image": "vllm:v0.37.0"}, {"image": "vllm:v0.36.0"}),
    ],
)
def test_a_version_is_restored_although_the_command_is_the_same(named, usual):
    before, after = (spec_from_json({"kind": "service", "command": ["sh"]} | build) for build in (named, usual))
    settings = {"engine": "vllm==0.37.0", "options": {}, "arguments": []}
    assert restoring_arguments(dropped_by(EMPTY, settings, before, after)) == ["--engine", "vllm==0.37.0"]
    assert dropped_by(EMPTY, settings, before, before) == []
