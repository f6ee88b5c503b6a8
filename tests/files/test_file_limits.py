"""A file that would take gigabytes to parse is refused, and the error names the limit."""

import json
import os

import pytest

from gpulayer.files.serving.model_files import describe
from gpulayer.files.toml import line_of, parse_toml
from gpulayer.files.weights import training_checkpoints
from gpulayer.files.weights.weight_scan import reference_of, sizes_in
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.trees.weights import parse_reference
from tests.fakes.hub import chat_model

LONG_KEY = ".".join("a" * 33)
EMPTY_LISTS = b'{"a": [' + b"[]," * 1_000_000 + b"[]]}"


@pytest.mark.parametrize("line", ["{} = 1", "[{}]", "[[{}]]", "x = {{ y = 'z', {} = 1 }}", '"#" . {} = 1'])
def test_a_toml_key_has_at_most_32_parts(line):
    with pytest.raises(InvalidRequest, match=r"job\.toml, line 4 has a key of more than 32 parts"):
        parse_toml("job.toml", 'text = """\n\\"""\n"""\n' + line.format(LONG_KEY))


@pytest.mark.parametrize(
    "line",
    [
        'a = "\\"{}"',
        "a = '{}'",
        'a = """""\n{}"""""',
        "a = '''''\n{}'''''",
        "# {}",
        '"{}" = 1',
        "a = [" + "0.5, " * 99 + "]",
    ],
)
def test_dots_outside_a_key_do_not_count(line):
    text = f"{line.format(LONG_KEY)}\nlast = 1\n{'.'.join('b' * 32)} = 1"
    assert parse_toml("job.toml", text).table["last"] == 1
    assert line_of(text, ["last"]) == text.count("\n")


def test_a_config_of_a_million_lists_is_refused():
    files = chat_model() | {"config.json": EMPTY_LISTS}
    with pytest.raises(InvalidRequest, match="more than 1,000,000 arrays and objects"):
        describe({path: len(each) for path, each in files.items()}, lambda path, start, end: files[path][start:end])


def test_a_trainers_state_of_a_million_lists_is_not_parsed(tmp_path, monkeypatch):
    (tmp_path / training_checkpoints.STATE_FILE).write_bytes(EMPTY_LISTS)
    monkeypatch.delattr(json, "loads")
    assert training_checkpoints._state_of(tmp_path) == {}


@pytest.mark.parametrize(("depth", "problem"), [(6, "a path of more than 1,024 bytes"), (25, "File name too long")])
def test_weights_in_deeply_nested_directories_are_refused(tmp_path, monkeypatch, depth, problem):
    monkeypatch.chdir(tmp_path)
    for _ in range(depth):
        os.mkdir("d" * 200)
        os.chdir("d" * 200)
    open("model.bin", "x").close()
    with pytest.raises(InvalidRequest, match=problem):
        sizes_in(parse_reference(reference_of(str(tmp_path))))
