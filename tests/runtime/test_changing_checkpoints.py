"""A checkpoint is never copied while its job changes it, and a copy has only what the job had listed."""

import fcntl
import os
from contextlib import closing

import pytest

from gpulayer.runtime.checkpoints import tree as module
from gpulayer.runtime.checkpoints.tree import PIECE_BYTES, Changed, NewTree, Tree


@pytest.fixture
def save(tmp_path):
    (tmp_path / "save").mkdir()
    (tmp_path / "save/model.pt").write_bytes(b"weights")
    return tmp_path / "save"


def content_of(tree, name):
    [entry] = [each for each in tree.entries if each.path == name]
    return b"".join(tree.read(entry))


def rewrite(path):
    before = path.stat()
    path.write_bytes(b"WEIGHTS")
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns + 10**9))


def append(path):
    with path.open("ab") as file:
        file.write(b" more")


def truncate(path):
    os.truncate(path, 2)


@pytest.mark.parametrize("change", [rewrite, append, truncate, os.unlink])
def test_any_change_of_a_saved_file_since_the_listing_is_noticed(save, change):
    with closing(Tree(save)) as tree:
        change(save / "model.pt")
        with pytest.raises(Changed):
            content_of(tree, b"model.pt")


def test_a_log_may_grow_but_not_shrink(save):
    (save / "train.log").write_bytes(b"step 1")
    with closing(Tree(save)) as tree:
        append(save / "train.log")
        assert content_of(tree, b"train.log") == b"step 1"
        truncate(save / "train.log")
        with pytest.raises(Changed):
            content_of(tree, b"train.log")


@pytest.mark.parametrize("change", [append, truncate])
@pytest.mark.parametrize("is_at_rest", [False, True])
def test_a_change_in_the_middle_of_a_large_file_is_noticed(save, change, is_at_rest):
    (save / "model.pt").write_bytes(bytes(2 * PIECE_BYTES))
    with closing(Tree(save)) as tree:
        tree.is_at_rest = is_at_rest
        pieces = tree.read(tree.entries[0])
        next(pieces)
        change(save / "model.pt")
        with pytest.raises(Changed):
            list(pieces)


def test_only_the_largest_files_are_held_against_their_replacement(save, monkeypatch):
    monkeypatch.setattr(module, "HELD_MAX", 1)
    (save / "rng.pt").write_bytes(b"1")
    with closing(Tree(save)) as tree:
        tree.hold()
        for name in ("model.pt", "rng.pt"):
            (save / "new").write_bytes(b"the next save")
            os.replace(save / "new", save / name)
        assert content_of(tree, b"model.pt") == b"weights"
        with pytest.raises(Changed):
            content_of(tree, b"rng.pt")


def test_a_saved_file_that_is_open_for_writing_is_unfinished_but_a_log_is_not(save):
    with open(save / "model.pt", "rb") as file:
        try:
            fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_RDLCK)
        except OSError as error:
            pytest.skip(f"this file system has no leases: {error.strerror}")
    with open(save / "train.log", "wb"), closing(Tree(save)) as tree:
        tree.hold()
    with open(save / "model.pt", "ab"), closing(Tree(save)) as tree, pytest.raises(Changed):
        tree.hold()


@pytest.mark.parametrize(("limit", "enough"), [("ENTRIES_MAX", 3), ("DEPTH_MAX", 2)])
def test_a_tree_beyond_a_limit_is_refused_whole(save, monkeypatch, limit, enough):
    (save / "sub").mkdir()
    (save / "sub/file").touch()
    monkeypatch.setattr(module, limit, enough)
    with closing(Tree(save)) as tree:
        assert [each.path for each in tree.entries] == [b"model.pt", b"sub", b"sub/file"]
    monkeypatch.setattr(module, limit, enough - 1)
    with pytest.raises(OSError, match="it has more than"):
        Tree(save)


def test_a_file_that_has_changed_is_fetched_again_instead_of_being_linked(save, tmp_path):
    (save / "same.pt").write_bytes(b"same")
    with closing(Tree(save)) as earlier, closing(NewTree(tmp_path / "new")) as new:
        rewrite(save / "model.pt")
        assert [each.path for each in new.begin(earlier.entries, earlier)] == [b"model.pt"]
        assert [each.name for each in new.path.iterdir()] == ["same.pt"]
        assert (new.path / "same.pt").samefile(save / "same.pt")
