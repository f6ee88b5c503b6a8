"""A list of people may come from an editor or a spreadsheet."""

import pytest

from gpulayer.files.people_list import people_in
from gpulayer.model.errors import InvalidRequest


def read(tmp_path, text):
    (tmp_path / "class").write_bytes(text.encode())
    return [(each.name, each.is_same) for each in people_in([f"@{tmp_path}/class"])]


@pytest.mark.parametrize(
    "text",
    [
        "alice\nbob same",
        "# term\n\n alice  # new\nbob\tSAME\n",
        '\ufeffsep=;\r\nName;Known\r\n"alice";\r\n;\r\n"bob";"same"\r\n',
    ],
)
def test_the_usual_forms_mean_the_same(tmp_path, text):
    assert read(tmp_path, text) == [("alice", False), ("bob", True)]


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
