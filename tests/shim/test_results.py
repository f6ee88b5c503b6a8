"""A few files are synced one by one, and many with their file system."""

import ctypes
import errno
import os

import pytest

from gpulayer.shim import results


@pytest.mark.parametrize(
    ("count", "syncs"), [(1, ["fsync"] * 3), (62, ["fsync"] * 64), (63, ["syncfs"]), (500, ["syncfs"])]
)
def test_only_many_files_wait_for_the_file_system_and_a_large_one_goes_in_steps(tmp_path, monkeypatch, count, syncs):
    (tmp_path / "large").write_bytes(os.urandom(2 * results.STEP_BYTES))
    for number in range(count):
        (tmp_path / str(number)).write_text("result")
    calls = []
    monkeypatch.setattr(os, "fsync", lambda _: calls.append("fsync"))
    monkeypatch.setattr(results, "_syncfs", lambda _: calls.append("syncfs") or 0)
    monkeypatch.setattr(results, "_sync_file_range", lambda *_: calls.append("step") or 0)
    results.sync_tree(tmp_path)
    assert calls == ["step", "step", *syncs]

    calls.clear()
    results.sync_tree(tmp_path, since_ns=results.file_clock_ns() + 10**9)
    assert not calls


def test_an_error_of_the_file_system_is_raised_only_if_it_concerns_the_tree(tmp_path, monkeypatch):
    def fail(_):
        ctypes.set_errno(errno.EIO)
        return -1

    for number in range(100):
        (tmp_path / str(number)).touch()
    monkeypatch.setattr(results, "_syncfs", fail)
    results.sync_tree(tmp_path)
    monkeypatch.setattr(os, "fsync", lambda fd: results._check(fail(fd)))
    with pytest.raises(OSError, match="Input/output"):
        results.sync_tree(tmp_path)
