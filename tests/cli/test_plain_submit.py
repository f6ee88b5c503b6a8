"""An ordinary submit is parsed without cyclopts, and exactly as cyclopts would parse it."""

import subprocess
import sys
from typing import Literal, get_args, get_origin

from hypothesis import given, settings
from hypothesis import strategies as st

from gpulayer.cli import plain_submit
from gpulayer.cli.app import make_app
from gpulayer.cli.connection import LOCAL

APP = make_app()
TEXTS = [
    "3",
    "007",
    "0x1f",
    "1.5",
    "-1",
    "٣",
    "",
    " ",
    "a b",
    "a,b",
    "K=V",
    "none",
    "Null",
    '["a"]',
    "{}",
    "true",
    "-h",
]
TEXTS += ["--", "--json", "--help", "--version", "local", "node", "SIGINT", "@file", "'q'"]


def spelled(key):
    return "--" + key.replace("_", "-")


def comparable(command, options):
    return list(command), options | {"connection": vars(options.get("connection", LOCAL))}


def by_cyclopts(words):
    _, bound, _ = APP.parse_args(["submit", *words], exit_on_error=False, print_error=False)
    return comparable(bound.args, bound.kwargs)


def test_every_option_is_parsed_without_cyclopts():
    words = []
    for key, kind in plain_submit.TYPES.items():
        value = get_args(kind)[-1] if get_origin(kind) is Literal else "3"
        words += [spelled(key)] if kind is bool else [spelled(key), value]
    words += ["--env=A=1", "--", "python", *TEXTS]
    assert comparable(*plain_submit.parse(words)) == by_cyclopts(words)


KEYS = st.sampled_from(["detach", "env", "replicas", "name", "target", "url"]) | st.sampled_from([*plain_submit.TYPES])
VALUES = st.sampled_from(TEXTS) | st.text(max_size=3)
OPTIONS = st.builds(
    lambda key, value, form: [[spelled(key)], [spelled(key), value], [f"{spelled(key)}={value}"]][form],
    KEYS,
    VALUES,
    st.integers(0, 2),
)


@given(st.lists(OPTIONS, max_size=2), st.lists(VALUES, max_size=2))
@settings(max_examples=60, deadline=None)
def test_whatever_is_parsed_without_cyclopts_is_parsed_alike(options, command):
    words = [*(word for option in options for word in option), "--", *command]
    if (parsed := plain_submit.parse(words)) is not None:
        assert comparable(*parsed) == by_cyclopts(words)


def test_an_ordinary_submit_imports_no_slow_package(tmp_path):
    words = ["submit", "--url", f"unix://{tmp_path}/none", "--detach", "--gpus", "1", "--env", "A=1", "true"]
    slow = {"cyclopts", "rich", "ssl", "http.client", "trio", "dataclasses"}
    source = f"import sys, gpulayer.cli.app as app; print(app.main({words}), {slow} & set(sys.modules))"
    done = subprocess.run([sys.executable, "-c", source], input="", capture_output=True, text=True, timeout=60)
    assert done.stdout == "3 set()\n", done.stderr
