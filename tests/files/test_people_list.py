"""A list of people may come from an editor or a spreadsheet."""

import pytest

from gpulayer.files.people_list import people_in
from gpulayer.model.errors import InvalidRequest
from tests.files.class_lists import CLASS_LISTS


def read(tmp_path, text):
    (tmp_path / "class").write_bytes(text.encode())
    return [(each.name, each.is_same) for each in people_in([f"@{tmp_path}/class"])]


@pytest.mark.parametrize(("text", "expected"), CLASS_LISTS.items())
def test_the_command_reads_a_class_list_as_the_page_does(tmp_path, text, expected):
    if expected is not None:
        assert read(tmp_path, text) == expected
        return
    with pytest.raises(InvalidRequest) as refusal:
        read(tmp_path, text)
    assert "secret" not in refusal.value.message


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("alice\nBob Smith", "line 2: it has several words or columns"),
        ("alice\n,same", "line 2: the name is missing"),
        ("alice\nAlice", "line 2: Alice is listed twice"),
        ("zoë", "line 1: 'zoë' is not a name"),
        ("# nobody", "the list has 0 people"),
    ],
)
def test_a_wrong_line_is_named(tmp_path, text, problem):
    with pytest.raises(InvalidRequest, match=problem):
        read(tmp_path, text)


def test_a_token_is_accepted_only_where_it_can_be_an_owner():
    assert [each.name for each in people_in(["token:ci,team:vision"], takes_tokens=True)] == ["token:ci", "team:vision"]
    with pytest.raises(InvalidRequest, match="'token:ci' is not a name"):
        people_in(["token:ci,team:vision"])
