"""A writer of secrets that is killed leaves no file, or only one that the next writer removes."""

import os
import subprocess
import sys
from contextlib import contextmanager

import pytest

from gpulayer.files.atomic import NewFile

# Without the flag, opening a directory for writing fails as it does on a system that lacks O_TMPFILE.
WITHOUT_TMPFILE = "atomic._O_TMPFILE = os.O_DIRECTORY"
WRITER = """
import os, sys
from pathlib import Path
from gpulayer.files import atomic
{}
with atomic.NewFile(Path(sys.argv[1])) as new:
    new.file.write(b"secret")
    new.file.flush()
    print(flush=True)
    sys.stdin.read()
    new.commit()
"""


@contextmanager
def writing(path, preparation=""):
    command = [sys.executable, "-c", WRITER.format(preparation), path]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as writer:
        assert writer.stdout.readline()
        yield writer


def write(path, content=b"new", **options):
    with NewFile(path) as new:
        new.file.write(content)
        new.commit(**options)


def test_a_killed_writer_leaves_nothing(tmp_path):
    with writing(tmp_path / "a") as writer:
        writer.kill()
    assert os.listdir(tmp_path) == []


def test_without_o_tmpfile_the_next_writer_removes_only_abandoned_files(tmp_path):
    (tmp_path / ".other.1-2.tmp").touch()
    with writing(tmp_path / "alive", WITHOUT_TMPFILE):
        with writing(tmp_path / "killed", WITHOUT_TMPFILE) as writer:
            writer.kill()
        assert len(os.listdir(tmp_path)) == 3
        write(tmp_path / "next")
    assert sorted(os.listdir(tmp_path)) == [".other.1-2.tmp", "alive", "next"]
    assert ((tmp_path / "alive").read_bytes(), (tmp_path / "alive").stat().st_mode & 0o777) == (b"secret", 0o600)


@pytest.mark.parametrize("has_tmpfile", [True, False])
def test_a_file_is_replaced_only_on_request_and_a_failure_leaves_nothing(tmp_path, monkeypatch, has_tmpfile):
    if not has_tmpfile:
        monkeypatch.setattr("gpulayer.files.atomic._O_TMPFILE", os.O_DIRECTORY)
    write(path := tmp_path / "a", b"old")
    with pytest.raises(FileExistsError):
        write(path)
    assert path.read_bytes() == b"old"
    write(path, replaces=True)
    assert (path.read_bytes(), os.listdir(tmp_path)) == (b"new", ["a"])
