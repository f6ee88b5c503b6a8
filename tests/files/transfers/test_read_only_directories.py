"""Read-only directories, such as those of Go's module cache, do not defeat a daemon that is not root."""

import ctypes

import pytest

from gpulayer.model.errors import Refused
from gpulayer.runtime.process.sandbox.reused_directories import ReusedDirectories
from gpulayer.runtime.storage.bundle_unpack import unpack
from gpulayer.runtime.storage.chunk_store import ChunkStore
from gpulayer.runtime.storage.transfers import Transfers
from tests.files.bundles import pack, stored, tree
from tests.files.copying import copy

CAPABILITY_VERSION_3 = 0x20080522


@pytest.fixture(autouse=True)
def unprivileged():
    """Clear this thread's effective capabilities, so that permissions also apply to root."""
    libc, header, sets = ctypes.CDLL(None), (ctypes.c_uint32 * 2)(CAPABILITY_VERSION_3, 0), (ctypes.c_uint32 * 6)()
    assert libc.capget(header, sets) == 0
    effective, sets[0] = sets[0], 0
    assert libc.capset(header, sets) == 0
    yield
    sets[0] = effective
    assert libc.capset(header, sets) == 0


def test_pruning_removes_read_only_directories_and_follows_no_link(tmp_path):
    work = tree(tmp_path / "reused/key/old/work", {"cache/module/file": ""})
    outside = tree(tmp_path / "outside", {"file": ""})
    (work / "cache/link").symlink_to(outside)
    for directory, mode in ((work / "cache/module", 0), (work / "cache", 0o555), (outside, 0o555)):
        directory.chmod(mode)
    ReusedDirectories(tmp_path, Transfers(str)).remove_unowned()
    assert not work.parent.exists()
    assert (outside / "file").exists()
    assert outside.stat().st_mode & 0o777 == 0o555


def test_a_copy_that_meets_a_read_only_directory_changes_nothing(tmp_path):
    names = [f"{directory}/file" for directory in "abc"]
    source = tree(tmp_path / "new/tree", dict.fromkeys(names, "new"))
    for read_only in "abc":  # the order of the renames is not defined
        target = tree(tmp_path / read_only / "tree", dict.fromkeys(names, "old"))
        (target / read_only).chmod(0o555)
        with pytest.raises(Refused) as raised:
            copy(source, target.parent)
        assert [(target / name).read_text() for name in names] == ["old"] * 3
        assert str(target / read_only) in raised.value.message


def test_a_bundle_is_unpacked_over_the_read_only_directories_of_a_reused_sandbox(tmp_path):
    store, packed = ChunkStore(tmp_path), pack(tree(tmp_path / "source", {"src/file": "new", "was-directory": "new"}))
    stored(store, packed)
    work = tree(tmp_path / "work", {"src/file": "old", "was-directory/file": "old"})
    for directory in (work / "src", work / "was-directory", work):
        directory.chmod(0o555)
    unpack(store, packed.digest, work)
    assert (work / "src/file").read_text() == (work / "was-directory").read_text() == "new"
