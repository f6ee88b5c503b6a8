"""A store takes a file from the hub's cache or from its neighbour, but only with the right content."""

import hashlib
import os

import pytest

from gpulayer.model.trees.weights import File, Manifest
from gpulayer.runtime.weights.store import WeightStore

FILE = File("w", 3, hashlib.sha256(b"abc").hexdigest())
MODEL = Manifest(reference=f"hf://org/model@{'c' * 40}", files=(FILE,))
DATA_SET = Manifest(reference=f"hf://datasets/org/set@{'c' * 40}", files=(FILE,))


def go_on():
    pass


@pytest.fixture
def store(tmp_path):
    store = WeightStore(tmp_path / "weights")
    store.prepare()
    return store


def put(tmp_path, place, content=b"abc", mode=0o644):
    path = tmp_path / place / "blobs" / FILE.digest
    path.parent.mkdir(parents=True)
    (tmp_path / place).chmod(0o700)
    path.write_bytes(content)
    path.chmod(mode)
    return path


@pytest.mark.parametrize(("mode", "is_linked"), [(0o644, True), (0o600, False), (0o664, False), (0o646, False)])
@pytest.mark.parametrize(
    ("place", "manifest"),
    [("hub/models--org--model", MODEL), ("hub/datasets--org--set", DATA_SET), ("local-weights", MODEL)],
)
def test_a_file_is_linked_only_if_all_may_read_it_and_none_change_it(store, tmp_path, place, manifest, mode, is_linked):
    cached = put(tmp_path, place, mode=mode)
    assert store.adopt(FILE, manifest, tmp_path / "hub", go_on)
    assert (store.read(FILE, 1, 2), store.blob(FILE.digest).samefile(cached)) == (b"b", is_linked)
    assert (cached.stat().st_mode & 0o777, os.listdir(store.root / "partial")) == (mode, [])


@pytest.mark.parametrize("content", [b"abd", b"ab"])
def test_another_content_is_neither_taken_nor_kept(store, tmp_path, content):
    cached = put(tmp_path, "hub/models--org--model", content)
    store.blob(FILE.digest).write_bytes(content)
    assert not store.adopt(FILE, MODEL, tmp_path / "hub", go_on)
    assert (cached.exists(), store.bytes_of(MODEL)) == (True, 0)


def test_a_set_is_forgotten_only_if_a_reported_blob_is_really_corrupt(store, tmp_path):
    cached = put(tmp_path, "local-weights")
    assert store.adopt(FILE, MODEL, None, go_on)
    store.commit(MODEL)
    (store.root / "sets/broken.json").write_text("{")
    for digest in (FILE.digest, "f" * 64):
        store.verify(digest)
    assert list(WeightStore(store.root).sets) == [MODEL.key]
    cached.write_bytes(b"abd")
    store.verify(FILE.digest)
    assert (store.sets, store.used_at_utc(MODEL.key), store.bytes_of(MODEL)) == ({}, 0, 0)
    assert store.directory(MODEL.key).is_dir()
