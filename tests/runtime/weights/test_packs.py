"""Packs of small files, between real directories."""

import hashlib
import os

import pytest

from gpulayer.core.weights.eviction import Needed
from gpulayer.files.weights.pack_stream import opened_directory, pack_pieces
from gpulayer.model.errors import InvalidRequest
from gpulayer.model.trees.packs import index_of, pack_of, packed
from gpulayer.model.trees.weights import File, Manifest, parse_reference, validate_parts
from gpulayer.runtime.storage.room import fits
from gpulayer.runtime.weights import usage
from gpulayer.runtime.weights.store import WeightStore


def file_of(path, content=b"x"):
    return File(path, len(content), hashlib.sha256(content).hexdigest())


def received(store, *packs, content=b"x"):
    """Store a set of packs, each a list of paths, and return whether all were accepted."""
    listed = [[file_of(path) for path in paths] for paths in packs]
    manifest = Manifest(reference="hf://datasets/org/set", packs=tuple(map(pack_of, listed)))
    with store.arriving(manifest):
        store.demand(manifest, is_required=True)
        for pack, files in zip(manifest.packs, listed, strict=True):
            store.partial(pack.digest).write_bytes(index_of(files) + content * len(files))
            if not store.accept(pack, manifest, store.partial(pack.digest), lambda: None):
                return False
        store.commit(manifest)
    return True


def test_a_pack_with_other_contents_is_refused(tmp_path):
    assert not received(WeightStore(tmp_path), ["a"], content=b"y")


@pytest.mark.parametrize("packs", [[["../../escaped"]], [["a", "a/b"]], [["a", "b"], ["b", "c"]]])
def test_a_pack_can_neither_leave_its_directory_nor_overwrite_another(tmp_path, packs):
    store = WeightStore(tmp_path)
    with pytest.raises(InvalidRequest):
        received(store, *packs)
    assert (store.sets, list(tmp_path.rglob("escaped"))) == ({}, [])


def test_unpacked_files_are_readable_whatever_the_umask_and_count_in_whole_blocks(tmp_path):
    store, before = WeightStore(tmp_path, bytes_max=5 * 4096), os.umask(0o077)
    try:
        assert received(store, ["a/b", "c"])
    finally:
        os.umask(before)
    (key,) = WeightStore(tmp_path).sets
    assert [path.stat().st_mode & 0o777 for path in sorted(store.directory(key).rglob("*"))] == [0o555, 0o444, 0o444]
    (item,) = usage.items(store, Needed())
    assert (item.size.bytes, item.size.inodes) == (4 * 4096, 2)
    with store.arriving(other := Manifest(reference="hf://b", packs=(pack_of([file_of("d")]),))):
        assert not fits(store.demand(other, is_required=True)[0])
    usage.remove(store, item)
    assert [path for path in tmp_path.rglob("*") if path.is_file()] == []


def test_a_pack_can_be_read_from_any_byte(tmp_path):
    contents = {"a": b"12345", "b": b"", "c": b"678"}
    for path, content in contents.items():
        (tmp_path / path).write_bytes(content)
    files = [file_of(*each) for each in contents.items()]
    whole = index_of(files) + b"12345678"
    with opened_directory(tmp_path) as fd:
        assert all(b"".join(pack_pieces(fd, files, at, 2)) == whole[at:] for at in range(len(whole) + 1))


def test_a_new_file_changes_one_pack():
    files = [file_of(f"{number:05}") for number in range(20_000)]
    (_, before), (_, after) = packed(files), packed([file_of("00000a"), *reversed(files)])
    validate_parts((), after, "set")
    assert len(after.keys() - before.keys()) == 1
    # Nodes of different versions must compute the same packs.
    assert (len(before), list(before)[-1].digest[:16]) == (30, "ceadcf3088655a7d")


@pytest.mark.parametrize(
    ("text", "revision", "path"),
    [
        ("@refs/convert/parquet/en/train", "refs/convert/parquet", "en/train"),
        ("@v1/a b", "v1", "a b"),
        ("/x@y", "", "x@y"),
    ],
)
def test_a_reference_to_a_data_set_splits_as_in_huggingface_hub(text, revision, path):
    reference = parse_reference(f"hf://datasets/org/set{text}")
    assert (reference.repository, reference.revision, reference.path) == ("org/set", revision, path)
    assert str(reference) == f"hf://datasets/org/set{text}"
