"""The small files of a data directory, and the check that its disk is mounted."""

import os
from contextlib import closing

import pytest

from gpulayer.model.reasons.reason import Reason
from gpulayer.runtime.storage import mounts
from gpulayer.runtime.storage.ack_watermark import Watermark, WatermarkFile
from gpulayer.runtime.storage.backup_mark import has_backup, mark_backup
from gpulayer.runtime.storage.last_failure import forget_failure, last_failure, note_failure

FULL = Reason(code="disk_full", text="the disk is full")


def test_a_failure_is_written_once_and_only_into_a_nodes_directory(tmp_path):
    note_failure(tmp_path, FULL)
    assert os.listdir(tmp_path) == []
    (tmp_path / "lock").touch()
    note_failure(tmp_path, FULL)
    os.utime(tmp_path / "last-failure.json", (1, 1))
    note_failure(tmp_path, FULL)
    assert (last_failure(tmp_path), (tmp_path / "last-failure.json").stat().st_mtime) == (FULL, 1)
    for _ in range(2):
        forget_failure(tmp_path)
    assert last_failure(tmp_path) is None


def test_a_backup_is_remembered_if_the_directory_allows_it(tmp_path):
    mark_backup(tmp_path / "gone")
    assert not has_backup(tmp_path)
    mark_backup(tmp_path)
    assert has_backup(tmp_path)


def stored_watermark(log):
    with closing(WatermarkFile(log)) as file:
        file.open()
        return file.last


def test_only_a_lower_watermark_waits_for_the_disk(tmp_path, monkeypatch):
    synced = []
    monkeypatch.setattr(os, "fdatasync", lambda _: synced.append(stored_watermark(tmp_path / "log")))
    marks = [Watermark(term=term, index=index) for term, index in ((2, 5), (2, 6), (3, 6), (3, 4), (2, 4), (2, 4))]
    with closing(WatermarkFile(tmp_path / "log")) as file:
        file.open()
        for mark in marks:
            file.write(mark)
            assert stored_watermark(tmp_path / "log") == mark
    assert synced == marks[3:5]


@pytest.mark.parametrize("content", [b"\1" * 19, b"\1" * 20])
def test_a_damaged_watermark_claims_nothing(tmp_path, content):
    (tmp_path / "log-promised").write_bytes(content)
    assert stored_watermark(tmp_path / "log") == Watermark()


def test_a_watermark_that_cannot_be_lowered_is_removed_for_the_rest_of_the_run(tmp_path, monkeypatch):
    def fail(_):
        raise OSError

    monkeypatch.setattr(os, "fdatasync", fail)
    with closing(WatermarkFile(tmp_path / "log")) as file:
        file.open()
        for index in (5, 4, 6):
            file.write(Watermark(term=1, index=index))
        assert (os.listdir(tmp_path), file.last.index) == ([], 4)


@pytest.mark.parametrize(
    ("row", "is_missing"),
    [
        ("/dev/sdb {}/my\\040disk ext4", True),
        ("#/dev/sdb {}/my\\040disk ext4", False),
        ("/dev/sdb {}/my\\040disk", False),
        ("/dev/sdb {}/my ext4", False),
        ("/dev/sda / ext4", False),
    ],
)
def test_an_empty_directory_on_an_unmounted_disk_is_not_a_new_node(tmp_path, monkeypatch, row, is_missing):
    fstab = tmp_path / "fstab"
    fstab.write_text(row.format(tmp_path))
    monkeypatch.setattr(mounts, "FSTAB", str(fstab))
    data = tmp_path / "my disk/data"
    reason = Reason(
        code="not_mounted",
        text=f"the data directory {data} is on {data.parent}, which is not mounted",
        hint=f"run mount {data.parent}, or remove it from {fstab}",
    )
    assert mounts.missing_disk(data) == (reason if is_missing else None)
    data.mkdir(parents=True)
    (data / "node.json").touch()
    assert mounts.missing_disk(data) is None
