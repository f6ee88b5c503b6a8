"""A command imports only what it needs, because imports take most of its time (tests/bench/bench_commands.py)."""

import json
import subprocess
import sys

import pytest

from gpulayer.cli.app import make_app
from gpulayer.cli.command_tree import COMMANDS, GROUPS
from tests.integration.daemon import SECONDS_MAX, Daemon

SLOW = {"rich", "docstring_parser", "ssl", "http.client", "httpx", "trio", "asyncio", "structlog", "ctypes", "tomllib"}
# Only a command that describes a job needs these.
OF_A_JOB = {"gpulayer.model.jobs.job", "gpulayer.model.jobs.declarations", "hashlib", "subprocess"}
SOURCE = """
import json, sys
from gpulayer.cli.app import main
code = main(sys.argv[1:])
print(json.dumps([code, list(sys.modules)]))
"""


@pytest.fixture(scope="module")
def daemon(tmp_path_factory):
    daemon = Daemon(tmp_path_factory.mktemp("start"))
    try:
        yield daemon.start()
    finally:
        daemon.end()


@pytest.mark.parametrize(
    ("line", "unwanted"),
    [
        ("status", SLOW | OF_A_JOB | {"urllib.parse", "ipaddress"}),
        ("job list", SLOW | OF_A_JOB),
        ("submit --env A=1 true", SLOW),
        ("run true", SLOW),
    ],
    ids=["status", "job list", "submit", "run"],
)
def test_an_ordinary_command_imports_no_slow_package(daemon, tmp_path, line, unwanted):
    done = subprocess.run(
        [sys.executable, "-c", SOURCE, *line.split()],
        env=daemon.env | {"GPULAYER_DATA_DIR": str(daemon.data_dir)},
        cwd=tmp_path,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=SECONDS_MAX,
    )
    assert done.returncode == 0, done.stderr
    code, modules = json.loads(done.stdout.splitlines()[-1])
    assert code == 0, done.stderr
    assert unwanted.intersection(modules) == set()


@pytest.mark.parametrize("first", ["status", "job"])
def test_only_the_named_branch_of_the_command_tree_is_built(first):
    assert {*COMMANDS, *GROUPS}.intersection(make_app(first)) == {first}


def known_options(line):
    app = make_app(*line.split())
    _, apps, _ = app.parse_commands(line.split())
    return {name for argument in apps[-1].assemble_argument_collection() for name in argument.names}


@pytest.mark.parametrize("command", ["submit", "run", "serve", "job update"])
def test_the_parser_analyses_only_the_job_options_that_are_named(command):
    known = known_options(f"{command} --gpus=1 --memory 1G --url x -- ls --cpus")
    assert {"--gpus", "--memory", "--url", "--json"} <= known
    assert "--cpus" not in known


def test_a_mistyped_option_is_compared_with_all_job_options():
    assert "--cpus" in known_options("submit --cpsu 1 -- ls")
