"""What `submit` tells a person to do next: how to end a job that is in the way, and how to get a job's files."""

import re
import shlex
from contextlib import closing

import pytest

from tests.integration.conftest import cluster  # noqa: F401
from tests.integration.daemon import Daemon
from tests.integration.terminals import Screen

GPU = '[[accelerators]]\nkind = "cuda"\nmodel = "Test"\nmemory = "24GiB"\ncount = 1\n'


@pytest.fixture(scope="module")
def daemon(tmp_path_factory):
    running = Daemon(tmp_path_factory.mktemp("steps"), config=GPU)
    try:
        yield running.start()
    finally:
        running.end()


def submit_on_terminal(daemon, *words):
    env = daemon.env | {"GPULAYER_DATA_DIR": str(daemon.data_dir)}
    return closing(Screen([*daemon.command, "submit", "--gpus", "1", *words], env, daemon.home))


def test_a_job_behind_one_that_ctrl_c_left_running_says_how_to_end_that(daemon):
    with submit_on_terminal(daemon, "--name", "wrong", "--", "sh", "-c", "echo be''gun; exec sleep 300") as first:
        first.expect("begun")
        first.type("\x03")
        assert first.exit_code() == 130
    with submit_on_terminal(daemon, "--", "true") as corrected:
        corrected.expect("gpulayer job cancel wrong")
        daemon.cli("job", "cancel", "wrong")
        assert corrected.exit_code() == 0


def copy_commands(daemon, project, script, *options):
    """Run a script in a bundle, and return the arguments of each `job cp` that `submit` prints."""
    (project / "data").mkdir()
    (project / "data/input").write_text("1")
    place = () if "--workdir" in options else ("--bundle", str(project))
    done = daemon.cli("submit", *place, *options, "--", "sh", "-c", script)
    assert (done.returncode, done.stdout) == (0, ""), done.stderr
    return [shlex.split(command) for command in re.findall("gpulayer (job cp .*)", done.stderr)]


@pytest.mark.parametrize(
    ("script", "options", "copied"),
    [
        ("mkdir out; echo 2 > out/model", (), "out/model"),
        pytest.param("echo 2 > 'my model'", (), "my model", marks=pytest.mark.full),
        pytest.param("sleep 0.1; echo 2 > data/input", (), "data/input", marks=pytest.mark.full),
        pytest.param("echo 2 | tee a > b", ("--name", "two"), "two-files/b", marks=pytest.mark.full),
        pytest.param("mkdir -p saves; echo 2 > saves/a", ("--checkpoint", "saves"), "saves/a", marks=pytest.mark.full),
        pytest.param(
            "echo 2 > r", ("--name", "p", "--replicas", "2", "--spread", "any"), "p-files/1/r", marks=pytest.mark.full
        ),
        pytest.param("echo 2 > r", ("--reuse", "key"), "r", marks=pytest.mark.full),
        pytest.param(
            "echo 2 > r$GPULAYER_REPLICA", ("--name", "s", "--completions", "2"), "s-files/1/r1", marks=pytest.mark.full
        ),
    ],
)
def test_a_job_that_wrote_files_ends_with_the_command_that_copies_them(daemon, tmp_path, script, options, copied):
    (command,) = copy_commands(daemon, tmp_path, script, *options)
    done = daemon.cli(*command)
    assert done.returncode == 0, done.stderr
    assert (daemon.home / copied).read_text() == "2\n"


def test_a_bundle_caches_and_environments_are_no_new_files(daemon, tmp_path):
    script = (
        "mkdir -p empty __pycache__ .venv/bin; touch __pycache__/a.pyc .venv/pyvenv.cfg .venv/bin/python; ln -s . link"
    )
    assert copy_commands(daemon, tmp_path, script) == []


def test_a_job_in_a_workdir_needs_no_copy(daemon, tmp_path):
    assert copy_commands(daemon, tmp_path, "touch model", "--workdir", str(tmp_path)) == []


@pytest.mark.full
def test_new_files_are_found_on_any_node(cluster):  # noqa: F811
    nodes = cluster(2).all
    for node in nodes:
        for options in ((), ("--completions", "2")):
            done = nodes[1].cli("submit", "--node", node.name, *options, "--", "touch", "model")
            assert "gpulayer job cp" in done.stderr
