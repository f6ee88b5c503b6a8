"""What a bounded listing knows, and what counts as a change."""

import os
import sqlite3
import time
from contextlib import closing

import pytest

from gpulayer.files.records import listing as module
from gpulayer.files.records.collisions import Comparison, Written, find_collisions
from gpulayer.files.records.linked_data import list_linked
from gpulayer.files.records.listing import Limits, Listing, list_data, list_outputs, stamp_from
from gpulayer.files.records.task_files import EndRequest, record_task, unpacked
from gpulayer.files.records.versions import fate_of, version_of
from gpulayer.model.jobs.warnings import TEXT_LENGTH_MAX, naming
from tests.integration.run.repository import write

SMALL = Limits(files=40, seconds=60)


def listed(directory, limits=SMALL):
    found = Listing()
    list_data(found, str(directory), "data", limits)
    return found


@pytest.mark.parametrize("images", ["data/{0}.jpg", "data/images/{0}.jpg", "data/a/{1}/{0}.jpg", "data/{1}/{0}.jpg"])
@pytest.mark.parametrize("text", ["data/train.txt", "data/text/en/train.txt"])
def test_many_images_leave_room_for_the_text(tmp_path, images, text):
    write(tmp_path, {images.format(number, number % 4): "" for number in range(100)} | {text: ""})
    found = listed(tmp_path)
    assert text in found.files
    assert len(found.files) == SMALL.files
    assert found.partial


def test_a_rare_file_among_too_many_names_needs_the_whole_directory(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "NAMES_PER_DIRECTORY_MAX", 5)
    write(tmp_path, {f"data/{number}.{kind}": "" for number in range(40) for kind in ("jpg", "png")})
    write(tmp_path, {"data/train.txt": ""})
    assert len(listed(tmp_path).files) <= 6
    found = listed(tmp_path, SMALL._replace(reads_whole_top=True))
    assert ("data/train.txt" in found.files, found.partial) == (True, ["data"])


def test_a_file_is_known_to_be_absent_only_from_a_complete_directory(tmp_path):
    write(tmp_path, {f"data/images/{number}.jpg": "" for number in range(100)} | {"data/a.txt": ""})
    found = listed(tmp_path)
    paths = ("data/b.txt", "data/new/b.txt", "data/a.txt", "data/images/new.jpg", "data/__pycache__/a.pyc", "other")
    assert [path for path in paths if found.lacks(path)] == ["data/b.txt", "data/new/b.txt"]


def test_environments_and_caches_are_skipped_and_a_loop_of_links_ends(tmp_path):
    write(tmp_path, {".venv/pyvenv.cfg": "", "data/__pycache__/a.pyc": "", "data/a": "", "one.bin": ""})
    (tmp_path / "data/loop").symlink_to(".")
    (tmp_path / "data/self").symlink_to("self")
    files = list_linked(str(tmp_path), [".venv", "data", "gone", "one.bin"]).listing.files
    assert files.keys() - {"data/loop/a"} == {"data/a", "one.bin"}


def test_outputs_come_before_the_rest_of_a_large_project(tmp_path):
    write(tmp_path, {f"src/{number}/a.py": "" for number in range(45)} | {"out/a.pt": "", "out/b.pt": ""})
    (tmp_path / "link").symlink_to("/")
    found = list_outputs(str(tmp_path), time.time_ns() + 10**9, SMALL)
    assert {"out/a.pt", "out/b.pt"} <= found.files.keys()
    assert "link" not in found.directories


def test_a_record_keeps_odd_names_and_only_what_was_written_in_time(tmp_path):
    odd = os.fsdecode(b"\xff\n")
    write(tmp_path, {odd: "", "old": "", "late": ""})
    for name, at_utc in ((odd, 150), ("old", 50), ("late", 250)):
        os.utime(tmp_path / name, (at_utc, at_utc))
    record = unpacked(record_task(EndRequest(str(tmp_path), 100, 200, None)).packed())
    assert list(record.written) == [f"{tmp_path}/{odd}"]
    assert unpacked(b"") is unpacked(b"damaged") is None


def version(path):
    found = version_of(str(path), stamp_from(path.stat()))
    os.utime(path, (1, 1))  # so that a write within the same tick has another time
    return found


@pytest.mark.parametrize(
    ("before", "after", "fate"),
    [
        (b"a", b"b", "replaced"),
        (b"ab", b"a", "replaced"),
        (b"a", b"bb", "replaced"),
        (b"a", b"ab", "unclear"),
        (b"a", b"a", "same"),
        (bytes(10**5), bytes(10**5), "unclear"),
        (bytes(10**5), bytes(10**5 - 1) + b"ab", "replaced"),
    ],
    ids=range(7),
)
def test_only_other_bytes_replace_a_file(tmp_path, before, after, fate):
    path = tmp_path / "file"
    path.write_bytes(before)
    earlier = version(path)
    path.write_bytes(after)
    os.utime(path, (2, 2))
    assert fate_of(str(path), earlier) == fate


def test_a_database_is_never_replaced_whatever_its_name(tmp_path):
    with closing(sqlite3.connect(tmp_path / "study")) as database:
        database.execute("create table a (x)")
        earlier = version(tmp_path / "study")
        database.execute("create table b (x)")
    assert fate_of(str(tmp_path / "study"), earlier) == "unclear"


@pytest.mark.parametrize(
    ("first", "second", "collisions"),
    [
        (["out/m.json"], ["out/m.json"], ["out/m.json"]),
        (["out/a/m.pt", "best.pt"], ["out/b/m.pt", "best.pt"], ["best.pt"]),
        # Task b was already saving while task a ran.
        (["out/a/m.pt", "out/b/m.pt"], ["out/b/m.pt"], []),
        (["train.py"], ["train.py"], []),
    ],
)
def test_tasks_collide_if_nothing_of_a_kind_is_left(tmp_path, first, second, collisions):
    def task(index, names):
        write(tmp_path, dict.fromkeys(names, str(index)))
        return Written(index, True, {str(tmp_path / name): version(tmp_path / name) for name in names})

    earlier = task(0, first)
    for name in set(first) - set(second):
        os.utime(tmp_path / name, ns=(1, earlier.files[str(tmp_path / name)].stamp[1]))
    found = find_collisions(Comparison(task(1, second), earlier, None))
    assert found == [str(tmp_path / name) for name in collisions]


def test_a_warning_keeps_its_remedy_and_counts_the_names_that_do_not_fit():
    text = naming("changed", [f"data/{number}.txt" for number in range(1000)], "do this")
    assert TEXT_LENGTH_MAX - 20 < len(text) <= TEXT_LENGTH_MAX
    assert text.endswith(" more; do this")
