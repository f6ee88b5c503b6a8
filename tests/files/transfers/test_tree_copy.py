"""A copied tree arrives whole or not at all, and never reaches outside its destination."""

import os
import subprocess
from contextlib import closing, nullcontext

import pytest

from gpulayer.files.transfers import tree_receiver
from gpulayer.files.transfers.collection import CollectionReceiver
from gpulayer.files.transfers.tree_copy import CopiedEntry, frames_of, inside
from gpulayer.files.transfers.tree_receiver import TreeReceiver
from gpulayer.files.transfers.tree_stream import StreamReceiver
from gpulayer.model.errors import GpulayerError, InvalidRequest, NotFound, Refused, StorageFailed
from gpulayer.model.jobs.replicas.session import Frame, Kind
from gpulayer.model.meter import Meter
from tests.files.copying import copy, receive

EOF = Frame(Kind.EOF)


@pytest.fixture
def source(tmp_path):
    (tmp_path / "src" / "sub").mkdir(parents=True)
    (tmp_path / "src" / "sub" / "big").write_bytes(os.urandom(700_000))
    (tmp_path / "src" / os.fsdecode(b"run\xff\n")).touch(0o755)
    (tmp_path / "src" / "link").symlink_to("sub/big")
    return tmp_path / "src"


@pytest.fixture
def into(tmp_path):
    (tmp_path / "into").mkdir()
    return tmp_path / "into"


def listing(root):
    return {
        str(path.relative_to(root)): os.readlink(path)
        if path.is_symlink()
        else path.is_file() and (path.read_bytes(), path.stat().st_mode, path.stat().st_mtime_ns)
        for path in root.rglob("*")
    }


def entry(path, kind="file", size=0, target="", mode=0o644):
    return Frame.of(Kind.ENTRY, dict(path=path, type=kind, size=size, mode=mode, mtime_ns=0, target=target))


@pytest.mark.parametrize(("suffix", "destination", "arrives"), [("", "", "src"), ("", "new", "new"), ("/.", "", "")])
def test_a_tree_goes_into_a_directory_or_takes_a_new_name(source, into, suffix, destination, arrives):
    received = copy(f"{source}{suffix}", into / destination)
    assert listing(into / arrives) == listing(source)
    assert (received.files, received.size) == (3, 700_000)


def test_a_second_copy_merges_and_replaces_a_link_instead_of_following_it(source, into, tmp_path):
    (into / "src" / "sub").mkdir(parents=True)
    (into / "src" / "kept").touch()
    (into / "src" / "sub" / "big").symlink_to(tmp_path / "outside")
    copy(source, into)
    assert listing(into / "src").keys() == {*listing(source), "kept"}
    assert not (tmp_path / "outside").exists()


def test_a_linked_directory_in_the_destination_is_not_written_through(source, into, tmp_path):
    (into / "src").mkdir()
    (into / "src" / "sub").symlink_to(tmp_path)
    with pytest.raises(Refused, match="cannot replace"):
        copy(source, into)
    assert list(listing(into)) == ["src", "src/sub"]


HOSTILE = {
    "parent": [entry("d", "directory"), entry("d/../x")],
    "absolute": [entry("/tmp/x")],
    "dot dot": [entry("..", "directory")],
    "second tree": [entry("d", "directory"), entry("e")],
    "through a link": [entry("d", "directory"), entry("d/l", "link", target="."), entry("d/l/x")],
    "outward link": [entry("d", "directory"), entry("d/l", "link", target="../x")],
    "chained links": [entry("d", "directory"), entry("d/a", "link", target="."), entry("d/b", "link", target="a/..")],
    "device": [entry("d", "device")],
    "longer": [entry("f", size=1), Frame(Kind.DATA, b"ab")],
    "shorter": [entry("f", size=3), Frame(Kind.DATA, b"ab")],
    "not json": [Frame(Kind.ENTRY, b"[")],
    "invalid name": [entry("d", "directory"), entry("d/\ud800")],
    "null in a link": [entry("d", "directory"), entry("d/l", "link", target="a\0b")],
    "null in the name": [entry("a\0b")],
    "nothing": [],
}


@pytest.mark.parametrize("frames", HOSTILE.values(), ids=HOSTILE)
def test_an_invalid_tree_is_refused_and_leaves_nothing(into, tmp_path, frames):
    with pytest.raises((InvalidRequest, Refused)):
        receive([*frames, EOF], into)
    assert list(listing(tmp_path)) == ["into"]


@pytest.mark.parametrize(("limit", "paths"), [("DEPTH_MAX", ["d", "d/e", "d/e/f"]), ("ENTRIES_MAX", ["d", "d/e"])])
def test_a_tree_beyond_a_limit_is_refused(into, monkeypatch, limit, paths):
    monkeypatch.setattr(tree_receiver, limit, 2)
    frames = [entry(path, "directory") for path in paths]
    with pytest.raises(Refused, match="a copy may have"):
        receive([*frames, EOF], into)
    assert listing(into) == {}
    receive([*frames[:-1], EOF], into)
    assert sorted(listing(into)) == paths[:-1]


def test_a_name_that_cannot_be_stored_is_refused_unless_the_file_gets_another(into, monkeypatch):
    monkeypatch.setattr(tree_receiver, "why_unstorable", lambda name: "it is reserved" if name == "nul" else None)
    for frames in ([entry("nul")], [entry("d", "directory"), entry("d/nul")]):
        with pytest.raises(Refused, match="it is reserved"):
            receive([*frames, EOF], into)
    receive([entry("nul"), EOF], into / "other")
    assert list(listing(into)) == ["other"]


def test_a_sender_cannot_choose_another_name_or_set_the_setuid_bit(into):
    with pytest.raises(InvalidRequest):
        receive([entry(".bashrc"), EOF], into, name="model.pt")
    receive([entry("model.pt", mode=0o4755), EOF], into, name="model.pt")
    assert not (into / "model.pt").stat().st_mode & 0o7000


def test_a_file_larger_than_the_free_space_is_refused_before_its_data(into):
    with pytest.raises(StorageFailed) as refused:
        receive([entry("f", size=2**62)], into)
    assert refused.value.code == "disk_full"


@pytest.mark.parametrize(
    "make", [os.mkfifo, lambda path: os.symlink("/etc", path), lambda path: os.symlink("../src", path)]
)
def test_a_pipe_or_an_outward_link_is_skipped_and_named(source, into, make):
    expected = listing(source)
    make(source / "odd")
    assert copy(source, into).skipped == ["src/odd"]
    assert listing(into / "src") == expected


def test_a_pipe_alone_is_refused(source, into):
    os.mkfifo(source / "odd")
    with pytest.raises(Refused, match="odd"):
        copy(source / "odd", into)


@pytest.mark.parametrize("may_grow", [False, True])
def test_a_file_that_changes_fails_unless_it_may_grow(source, into, may_grow):
    frames = frames_of(str(source / "link"), "big", may_grow=may_grow)
    first = next(frames)
    with open(source / "sub" / "big", "ab") as file:
        file.write(b"more")
    try:
        assert receive([first, *frames], into).size == 700_000
    except GpulayerError as error:
        assert "changed while" in error.message  # noqa: PT017
    assert (into / "big").exists() == may_grow


@pytest.mark.parametrize("path", ["..", "/etc", "out/x", "sub/../../src2", "a\0"])
def test_a_path_that_leaves_the_root_is_refused(source, tmp_path, path):
    (source / "out").symlink_to(tmp_path)
    with pytest.raises(InvalidRequest, match="outside") as raised:
        inside(str(source), path)
    assert ("link" in raised.value.message) == (path == "out/x")
    assert str(source) not in raised.value.message, "a collection would show it as a dot"
    assert inside(str(source), "link") == inside(str(source), f"{source}/sub/big")


@pytest.mark.parametrize(("destination", "collection_error"), [("dangling/", Refused), ("dangling/x", NotFound)])
def test_a_dangling_link_as_a_destination_is_named(into, destination, collection_error):
    (into / "dangling").symlink_to("nowhere")
    path, named = f"{into}/{destination}", "dangling' is a link to 'nowhere', which does not exist"
    with pytest.raises(NotFound, match=named):
        TreeReceiver(path, must_be_directory=path.endswith("/"))
    with pytest.raises(collection_error, match=named):
        CollectionReceiver(path, "out")


def test_a_missing_source_or_destination_is_named(source, into):
    with pytest.raises(NotFound, match="nope"):
        copy(source / "nope", into)
    with pytest.raises(NotFound, match="nope"):
        copy(source, into / "nope" / "x")


def download(source, destination, name, **options):
    frames = frames_of(str(source), name, may_grow=True, exclude=options.pop("exclude", ()))
    return receive(frames, destination, **options)


def test_excluded_names_and_virtual_environments_are_skipped_and_listed(source, into):
    (source / "venv/bin").mkdir(parents=True)
    (source / "venv" / "pyvenv.cfg").touch()
    (source / "venv/bin/python").symlink_to("/usr/bin/python3")
    (source / "sub" / "data").symlink_to("/mnt/data")
    received = download(source, into, ".", exclude=["sub/data", "run*"])
    assert sorted(listing(into)) == ["link", "sub", "sub/big"]
    assert received.skipped == ["./run\udcff\n", "./sub/data", "./venv"]


def test_an_absolute_link_within_the_tree_arrives_as_a_relative_one(source, into):
    (source / "sub" / "latest").symlink_to(source / "sub" / "big")
    download(source, into, ".")
    assert os.readlink(into / "sub" / "latest") == "big"


def test_a_directory_that_becomes_a_link_during_the_copy_is_not_followed(tmp_path):
    for directory, content in (("source/inner", "own"), ("private", "secret")):
        (tmp_path / directory).mkdir(parents=True)
        (tmp_path / directory / "file").write_text(content)
    frames = frames_of(str(tmp_path / "source"), ".", may_grow=False)
    sent = [next(frames), next(frames)]  # the top and `inner`, whose names have been listed by now
    (tmp_path / "source/inner").rename(tmp_path / "moved")
    (tmp_path / "source/inner").symlink_to(tmp_path / "private")
    with pytest.raises(Refused, match=r"cannot read .*inner/file"):
        sent.extend(frames)
    assert not any(b"secret" in frame.payload for frame in sent)


def test_a_file_that_vanishes_from_a_directory_is_skipped(source, into):
    frames = frames_of(str(source), ".", may_grow=True)
    first = [next(frames), next(frames)]  # the directory has been listed
    (source / os.fsdecode(b"run\xff\n")).unlink()
    assert receive([*first, *frames], into).skipped == ["./run\udcff\n"]


@pytest.mark.parametrize(("overwrite", "age"), [(False, 9), (False, -9), (True, 9)])
def test_a_directory_does_not_replace_a_local_edit(source, into, overwrite, age):
    download(source, into, ".")
    download(source, into, ".", overwrite=overwrite)  # identical files are no conflict
    edited, modified = into / "sub" / "big", (source / "sub" / "big").stat().st_mtime + age
    edited.write_text("edit")
    os.utime(edited, (modified, modified))
    with nullcontext() if overwrite else pytest.raises(Refused, match="sub/big"):
        download(source, into, ".", overwrite=overwrite)
    assert (edited.read_bytes() == b"edit") != overwrite


@pytest.mark.parametrize("lines", [1, 300_000])
def test_a_repeated_copy_refreshes_a_log_that_has_grown_but_not_one_that_was_shortened(source, into, lines):
    log = source / "sub" / "metrics.csv"
    for count in (lines, lines + 1):
        log.write_text("1,0.5\n" * count)
        download(source, into, ".", overwrite=False)
    log.write_text("1,0.5\n" * lines)
    with pytest.raises(Refused, match=r"metrics\.csv"):
        download(source, into, ".", overwrite=False)
    assert (into / "sub" / "metrics.csv").read_text() == "1,0.5\n" * (lines + 1)


@pytest.mark.parametrize(("name", "age"), [("metrics.csv", 0), ("train.py", 0), ("train.py", 60), ("c.yaml", 60)])
def test_a_copy_does_not_bring_back_the_last_line_that_was_deleted_here(source, into, name, age):
    (source / name).write_text("a\nb\n")
    download(source, into, ".", overwrite=False)
    (into / name).write_text("a\n")
    # A bundle's files have the time of the job's start, which may follow the edit.
    edited_at = (source / name).stat().st_mtime + 1 - age
    os.utime(into / name, (edited_at, edited_at))
    with pytest.raises(Refused, match=name):
        download(source, into, ".", overwrite=False)
    assert (into / name).read_text() == "a\n"


def test_a_tree_that_is_removed_during_the_copy_does_not_pass_for_complete(tmp_path):
    (source := tmp_path / "out").mkdir()
    for name in "ab":
        (source / name).write_text(name)
    frames = frames_of(str(source), "out", may_grow=True)
    next(frames)
    source.rename(tmp_path / "removed")
    with pytest.raises(NotFound):
        list(frames)


@pytest.mark.parametrize(
    ("path", "destination"),
    [("src", "."), ("src/.", "src"), ("src/sub/big", "src/sub"), ("src", "alias")],
)
def test_a_file_is_not_copied_onto_itself(source, tmp_path, path, destination):
    (tmp_path / "alias").symlink_to(".")
    before = (source / "sub/big").stat()
    with pytest.raises(Refused, match="is the same file"):
        copy(f"{tmp_path}/{path}", tmp_path / destination)
    assert os.path.samestat((source / "sub/big").stat(), before)


def test_a_file_that_has_grown_since_it_was_sent_is_still_the_same_file(tmp_path):
    (log := tmp_path / "log").write_text("one\n")
    os.utime(log, (1, 1))
    frames = list(frames_of(str(log), "log", may_grow=True))
    with log.open("a") as file:
        file.write("two\n")
    with pytest.raises(Refused, match="is the same file"):
        receive(frames, log)
    assert log.read_text() == "one\ntwo\n"


def test_an_earlier_copy_with_the_inode_number_of_its_source_on_another_host_is_replaced(source, into):
    copy(source / "sub/big", into)
    first, *rest = frames_of(str(source / "sub/big"), "big", may_grow=False)
    entry = CopiedEntry.of(first)
    entry.inode, entry.ctime_ns = (into / "big").stat().st_ino, entry.ctime_ns - 1
    assert receive([entry.frame(), *rest], into).files == 1


@pytest.mark.parametrize("destination", ["big", "."])
@pytest.mark.parametrize("target", ["../real", "../src/sub/big", "nowhere"])
def test_a_link_to_a_file_or_to_nothing_is_replaced_and_named(source, into, tmp_path, destination, target):
    (tmp_path / "real").write_text("old")
    before = (source / "sub/big").stat()
    (into / "big").symlink_to(target)
    (warning,) = copy(source / "sub/big", into / destination).result["warnings"]
    assert f"big' (to {target!r})" in warning
    assert ((into / "big").is_symlink(), (into / "big").stat().st_size, os.listdir(into)) == (False, 700_000, ["big"])
    assert ((tmp_path / "real").read_text(), os.path.samestat((source / "sub/big").stat(), before)) == ("old", True)


def test_a_link_that_arrives_again_is_not_named(source, into):
    copy(source, into)
    assert "warnings" not in copy(source, into).result


def test_a_dangling_link_stays_if_it_names_a_descriptor_or_a_directory_arrives(source, into):
    (into / "closed").symlink_to("/proc/self/fd/999999")
    (into / "unmounted").symlink_to("nowhere")
    for path, destination in (("sub/big", "closed"), ("sub", "unmounted")):
        with pytest.raises(NotFound, match="which does not exist"):
            copy(source / path, into / destination)
        assert (into / destination).is_symlink()


def test_a_descriptor_of_the_source_is_not_emptied(source):
    with open(source / "sub/big", "ab") as file, subprocess.Popen("cat", stdin=subprocess.PIPE, stdout=file) as other:
        path = f"/proc/{other.pid}/fd/1"
        with closing(StreamReceiver(path, Meter())) as stream, pytest.raises(Refused, match="is the same file"):
            stream.take(next(frames_of(str(source / "sub/big"), "big", may_grow=False)))
    assert (source / "sub/big").stat().st_size == 700_000


@pytest.mark.parametrize("kind", ["pipe", "link to a pipe", "link to a descriptor"])
def test_a_pipe_or_a_link_like_those_in_dev_is_never_replaced(source, into, tmp_path, kind):
    with open(tmp_path / "open", "w") as file:
        os.mkfifo(into / "big" if kind == "pipe" else tmp_path / "pipe")
        if kind != "pipe":
            (into / "big").symlink_to(tmp_path / "pipe" if "pipe" in kind else f"/proc/self/fd/{file.fileno()}")
        before = (into / "big").lstat()
        for path, destination in (("sub/big", into), ("sub/big", into / "big"), ("sub/.", into)):
            with pytest.raises(Refused, match="a device, a socket or a pipe"):
                copy(f"{source}/{path}", destination)
    assert os.path.samestat((into / "big").lstat(), before)
