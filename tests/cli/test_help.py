"""The help pages: their size, and that they agree with the parser."""

import re
import shlex
from functools import cache

import pytest

from gpulayer.cli.app import help_page, main, make_app
from gpulayer.cli.argv import with_command_marked, with_wait_limit
from gpulayer.cli.command_tree import COMMANDS, GROUPS
from gpulayer.cli.commands import serve
from gpulayer.cli.help.declaration import help_of

NAMES = [*COMMANDS, *(f"{group} {name}" for group, (_, commands) in GROUPS.items() for name in commands)]
HIDDEN = {
    "job cp": {"-r"},  # accepted out of habit, and without any effect
    "serve": {f"--{key.replace('_', '-')}" for key in serve.UNLISTED},
}
app = cache(make_app)


@pytest.fixture(autouse=True)
def one_command_tree(monkeypatch):
    monkeypatch.setattr("gpulayer.cli.app.make_app", app)


@pytest.fixture(autouse=True)
def standard_terminal(monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")


def options_in(page):
    labels = re.findall(r"^  (-[\w-]+(?:, -[\w-]+)*)", page, re.MULTILINE)
    return {name for label in labels for name in label.split(", ")}


def arguments_of(command):
    command_app = app().parse_commands(command.split())[1][-1]
    return command_app.assemble_argument_collection(default_parameter=app().default_parameter)


@pytest.mark.parametrize("asked", [[], ["--help"], ["-h"], ["help"], ["nonsense", "--help"]], ids=str)
def test_the_first_page_fits_a_standard_terminal_and_names_every_command(asked, capsys):
    assert main(asked) == 0
    lines = capsys.readouterr().out.splitlines()
    assert len(lines) <= 24
    assert max(map(len, lines)) <= 80
    listed = [re.split(r"  +", line.strip()) for line in lines if line.startswith("  ")]
    named = [name for label, text in listed for name in ([label] if label.islower() else text.split(", "))]
    assert sorted(named) == sorted([*COMMANDS, *GROUPS])


@pytest.mark.parametrize("noun", GROUPS)
def test_the_page_of_a_noun_lists_its_verbs(noun):
    listed = re.findall(r"^  (\S+)", help_page([noun, "--help"]), re.MULTILINE)
    assert sorted(listed) == sorted(GROUPS[noun][1].keys() - {"ssh-proxy"})  # only ssh runs that one
    assert help_page([noun]) == help_page([noun, "-h"])


@pytest.mark.parametrize("command", NAMES)
def test_the_full_page_lists_every_option_of_the_parser(command):
    arguments = arguments_of(command)
    lists = [each.field_info.name for each in arguments if each.field_info.kind is each.field_info.VAR_POSITIONAL]
    options = [each for each in arguments if each.field_info.name not in lists]
    accepted = {name for each in options for name in each.names if name.startswith("-")}
    page = help_page([*command.split(), "--help"])
    assert options_in(page) == accepted - HIDDEN.get(command, set())
    usage = page.splitlines()[0]
    assert ("JOB…" in usage) == (lists in (["job"], ["more"]) or command == "job update")
    assert "[ARGS" not in usage


@pytest.mark.parametrize(
    "command", [name if name in ("submit", "serve") else pytest.param(name, marks=pytest.mark.full) for name in NAMES]
)
def test_the_short_page_is_short_and_has_examples(command):
    page = help_page([*command.split(), "-h"])
    assert len(page.splitlines()) <= 36
    assert len(options_in(page)) <= 10
    assert all(line in page for line in help_of(command).examples.values())
    # A command with fewer options has fewer uses to show.
    assert len(help_of(command).examples) == 3 or len(options_in(page) - {"--json"}) <= 1


def test_every_example_is_a_valid_use_of_its_command():
    for command in NAMES:
        examples = help_of(command).examples
        for line in examples.values():
            assert f"{line} ".startswith(f"gpulayer {command} ")
            own_part = line.partition(" > ")[0].partition(" | ")[0]
            tokens = with_wait_limit(with_command_marked(shlex.split(own_part)[1:]))
            app().parse_args(tokens, exit_on_error=False, print_error=False)


def test_a_help_flag_of_the_jobs_own_command_is_not_ours():
    assert help_page(with_command_marked(["submit", "python", "train.py", "-h"])) is None
    assert help_page(["serve", "a/b", "--", "--help"]) is None
    assert help_page(["submit", "--gpus", "1", "-h"]) == help_page(["submit", "-h"])


@pytest.mark.parametrize(
    ("command", "usage"),
    [("job exec", "JOB -- CMD ARG…"), ("job prune", "[JOB…]"), ("job cancel", "JOB…"), ("submit", "[--] CMD ARG…")],
)
def test_the_usage_names_the_trailing_arguments(command, usage):
    assert help_page([*command.split(), "--help"]).splitlines()[0] == f"Usage: gpulayer {command} [OPTIONS] {usage}"
