"""A file's format shows whether it was written to its end."""

import io
import json
import zipfile
from contextlib import suppress
from functools import partial
from types import SimpleNamespace

import pytest

from gpulayer.runtime.checkpoints.file_formats import completeness


def archive():
    with zipfile.ZipFile(buffer := io.BytesIO(), "w") as file:
        file.writestr("data/0", b"PK\x05\x06" * 20)
    return buffer.getvalue()


def tensors():
    header = json.dumps({"__metadata__": {}, "w": {"dtype": "F32", "shape": [4], "data_offsets": [0, 16]}}).encode()
    return len(header).to_bytes(8, "little") + header + b"x" * 16


def by_torch():
    torch = pytest.importorskip("torch")
    torch.save({"w": torch.ones(100)}, buffer := io.BytesIO())
    return buffer.getvalue()


def by_safetensors():
    numpy = pytest.importorskip("numpy")
    return pytest.importorskip("safetensors.numpy").save({"w": numpy.ones(100)}, {"format": "pt"})


def judged(tmp_path, name, content):
    (tmp_path / name).write_bytes(content)
    with open(tmp_path / name, "rb") as file:
        return completeness(file.fileno(), name.encode(), len(content))


@pytest.mark.parametrize(
    ("name", "make"),
    [
        ("last.ckpt", archive),
        ("model.safetensors", tensors),
        pytest.param("optimizer.pt", by_torch, marks=pytest.mark.full),
        pytest.param("model.safetensors", by_safetensors, marks=pytest.mark.full),
    ],
)
def test_every_prefix_of_a_save_is_cut(tmp_path, name, make):
    content = make()
    assert judged(tmp_path, name, content) == "whole"
    assert {judged(tmp_path, name, content[:end]) for end in range(len(content))} == {"cut"}


@pytest.mark.parametrize(
    ("name", "content", "expected"),
    [
        ("state.json", b'{"loss": NaN, "best": -Infinity}\n', "whole"),
        ("state.json", b'{"log": [{"step": 1}', None),
        ("lines.json", b"{}\n{}\n", None),
        ("deep.json", b"[" * 100_000, None),
        ("_SUCCESS", b"", None),
        ("step.pt", b"7\n", None),
        ("old.pt", b"\x80\x02 a pickle of PyTorch 1.5", None),
        ("huge.safetensors", b"\xff" * 8 + b"{}", None),
        ("odd.safetensors", (7).to_bytes(8, "little") + b'{"a":1}', None),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_another_kind_of_file_is_never_called_cut(tmp_path, name, content, expected):
    assert judged(tmp_path, name, content) == expected


@pytest.mark.full
def test_an_archive_that_torch_has_closed_after_an_exception_is_cut(tmp_path, monkeypatch):
    torch = pytest.importorskip("torch")
    save, state = torch.serialization._save, {f"w{number}": torch.ones(number + 1) for number in range(300)}

    def interrupted_at(last):
        def write_record(archive, name, *more):
            if name == last:
                raise SystemExit(143)
            archive.write_record(name, *more)

        def stopping(value, archive, *more):
            save(value, SimpleNamespace(write_record=partial(write_record, archive)), *more)

        monkeypatch.setattr(torch.serialization, "_save", stopping)
        with suppress(SystemExit):
            torch.save(state, buffer := io.BytesIO())
        return judged(tmp_path, "model.pt", buffer.getvalue())

    assert list(map(interrupted_at, ("data.pkl", "data/0", "data/299", None))) == ["cut", "cut", "cut", "whole"]
