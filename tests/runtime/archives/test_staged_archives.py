"""An archive comes back as it was saved. A damaged or hostile one is refused, and writes nothing outside."""

import io
import os
import random
import subprocess
import tarfile
from contextlib import suppress

import pytest

from gpulayer.model.errors import InvalidRequest, Refused
from gpulayer.runtime.archives.capture import Capture
from gpulayer.runtime.archives.staged import read_staged, stage
from gpulayer.runtime.archives.tar_format import ArchiveReader


@pytest.fixture
def work(tmp_path):
    (work := tmp_path / "work").mkdir()
    (work / "empty").mkdir(mode=0o750)
    (work / ("long" * 40)).mkdir()
    (work / ("long" * 40) / os.fsdecode(b"\xff\n")).write_bytes(b"content" * 100)
    (work / "link").symlink_to("/data/" + "x" * 200)
    (work / "run").write_text("#!/bin/sh\n")
    (work / "run").chmod(0o755)
    return work


def staged(place, content, has_room=lambda size: True):
    place.mkdir()
    stage(ArchiveReader(content[at : at + 700] for at in range(0, len(content), 700)), place, has_room)
    return place / "files"


def described(top):
    def describe(path):
        if path.is_symlink():
            return os.readlink(path)
        return path.stat().st_mode, path.stat().st_mtime_ns // 10**9, path.is_file() and path.read_bytes()

    return {path.relative_to(top): describe(path) for path in top.rglob("*")}


def saved(work):
    return b"".join(Capture(work, lambda: None).archive(None))


def archive_of(*members):
    with tarfile.open(fileobj=(content := io.BytesIO()), mode="w") as archive:
        for name, kind, target in members:
            info = tarfile.TarInfo(name)
            info.type, info.linkname, info.mode = kind, target, 0o6755
            archive.addfile(info)
    return content.getvalue()


@pytest.mark.parametrize("writer", ["save", "spool", "gnu", "posix"])
def test_a_directory_comes_back(work, tmp_path, writer):
    if writer == "save":
        content = saved(work)
    elif writer == "spool":
        (work / "large").write_bytes(os.urandom(300_001))
        with open(tmp_path / "spool", "w+b") as spool:
            (capture := Capture(work, lambda: None)).copy_to(spool.fileno())
            content = b"".join(capture.archive(None))
    else:
        os.link(work / "run", work / "again")
        content = subprocess.check_output(["tar", f"--format={writer}", "-cf", "-", "-C", work, "."])
    assert described(staged(tmp_path / "place", content)) == described(work)


@pytest.mark.parametrize(
    "members",
    [
        [("../../outside/new", tarfile.REGTYPE, "")],
        [("OUTSIDE/new", tarfile.REGTYPE, "")],
        [("link", tarfile.SYMTYPE, "OUTSIDE"), ("link/new", tarfile.REGTYPE, "")],
        [("link", tarfile.SYMTYPE, "OUTSIDE"), ("link", tarfile.DIRTYPE, "")],
        [("link", tarfile.SYMTYPE, "OUTSIDE/file"), ("link", tarfile.REGTYPE, "")],
        [("link", tarfile.SYMTYPE, "OUTSIDE"), ("hard", tarfile.LNKTYPE, "link/file")],
        [("hard", tarfile.LNKTYPE, "../../outside/file")],
        [("device", tarfile.CHRTYPE, "")],
        [("a/" * 300 + "deep", tarfile.REGTYPE, "")],
        [("x" * 300, tarfile.REGTYPE, "")],
        [],
    ],
)
def test_nothing_leaves_the_directory(tmp_path, members):
    (outside := tmp_path / "outside").mkdir()
    (outside / "file").write_text("private")
    before = described(outside), outside.stat().st_mode
    members = [(a.replace("OUTSIDE", str(outside)), b, c.replace("OUTSIDE", str(outside))) for a, b, c in members]
    with pytest.raises(InvalidRequest):
        staged(tmp_path / "place", archive_of(*members))
    assert (described(outside), outside.stat().st_mode) == before
    assert ((outside / "file").stat().st_nlink, read_staged(tmp_path / "place")) == (1, None)


def test_no_file_runs_as_its_owner(tmp_path):
    files = staged(tmp_path / "place", archive_of(("run", tarfile.REGTYPE, "")))
    assert (files / "run").stat().st_mode & 0o7777 == 0o755


def test_an_archive_that_does_not_fit_is_refused(work, tmp_path):
    with pytest.raises(OSError, match="No space"):
        staged(tmp_path / "place", saved(work), has_room=lambda size: False)


def test_an_archive_that_is_cut_anywhere_is_refused(work, tmp_path):
    content = saved(work)
    for size in range(0, len(content), 256):
        with pytest.raises(InvalidRequest):
            staged(tmp_path / str(size), content[:size])


def test_a_file_that_changes_during_a_save_refuses_it_without_guessing_the_writer(work):
    capture = Capture(work, lambda: None)
    (work / "run").write_text("#!/bin/sh\necho restarted\n")
    with pytest.raises(Refused, match="'run' has changed during the save"):
        list(capture.archive(None))


@pytest.mark.full
def test_a_changed_byte_causes_no_other_error(work, tmp_path):
    content = saved(work)
    chance = random.Random(1)
    places = [at for at, byte in enumerate(content) if byte]
    for number in range(500):
        changed = bytearray(content)
        changed[chance.choice(places)] = chance.randrange(256)
        with suppress(InvalidRequest):
            staged(tmp_path / str(number), bytes(changed))
