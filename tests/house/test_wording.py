"""The wording snapshot: its file format, and that it holds no entries for deleted tests."""

import pytest

from tests import wording


def test_the_snapshot_names_only_tests_that_exist():
    snapshot = wording.parse(wording.SNAPSHOT.read_text(encoding="utf-8"))
    assert [test for test in snapshot if not wording.is_defined(test)] == []


def test_the_snapshot_format_keeps_markers_and_empty_lines_in_texts():
    snapshot = {"tests/a.py::test_a[x]": ["## one\n\n> two", ""], "tests/b.py::test_b": ["| three"]}
    assert wording.parse(wording.render(snapshot)) == snapshot


def test_a_text_that_is_not_in_the_snapshot_fails(monkeypatch, tmp_path):
    monkeypatch.setattr(wording, "_running", [wording._RunningTest("tests/a.py::test_a", False, tmp_path)])
    with pytest.raises(AssertionError, match=wording.REWRITE_FLAG):
        wording.pin("a new message")


def test_variable_parts_of_a_text_are_masked(tmp_path):
    wording.pin(f"job ab12 wrote 17 bytes to {tmp_path}/out\tafter 0.5s", "ab12", numbers=False)
