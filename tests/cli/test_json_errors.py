"""With --json, the last line on stderr is the error as JSON."""

import json

import pytest

from gpulayer.cli.errors import guarded
from gpulayer.model.errors import NotFound


def fail():
    raise NotFound("no job a", hint="list them")


@pytest.mark.parametrize(
    ("line", "has_json"),
    [
        ("job status a --json", True),
        ("--json job status a", True),
        ("job status a --json=true", True),
        ("submit --detach --json -- tool", True),
        ("job status a", False),
        ("job status a --json=false", False),
        ("submit --detach -- tool --json", False),
        ("submit --detach tool --json", False),
        ("job exec a -- tool --json", False),
    ],
)
def test_json_follows_the_usual_lines_only_for_gpulayers_own_option(line, has_json, capsys):
    assert guarded(line.split(), fail) in (4, 125)
    printed = capsys.readouterr()
    message, hint, *rest = printed.err.splitlines()
    assert (printed.out, message, hint) == ("", "gpulayer: no job a", "hint: list them")
    error = {"code": "not_found", "message": "no job a", "hint": "list them"}
    assert list(map(json.loads, rest)) == [error] * has_json
