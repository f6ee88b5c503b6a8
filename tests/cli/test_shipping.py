"""Before a submit, the command line decides which files are shipped, and warns about those that are not."""

import os
from types import SimpleNamespace

import pytest

import gpulayer as gl
from gpulayer.cli.jobs.job_file import with_file
from gpulayer.cli.jobs.job_options import FLAGS, request_from_keys
from gpulayer.cli.jobs.preflight import warn_before_submit
from gpulayer.client.methods.calls import files_of
from tests.files.bundles import tree
from tests.integration.daemon import Daemon

FILES = ("one.py", "app/one.py", "app/.venv/pyvenv.cfg", "app/.venv/bin/python", "app/build/tool", "app/run")


@pytest.mark.parametrize(
    ("command", "options", "advice"),
    [
        (["sh", "-c", "python3 one.py"], {}, "--bundle ."),
        (["python3", "../one.py"], {}, "--bundle"),
        (["python3", "../one.py"], {"bundle": "."}, "--bundle"),
        (["python3", "../one.py"], {"workdir": "/srv/app"}, None),
        ([".venv/bin/python", "one.py"], {"bundle": "."}, "--setup"),
        ([".venv/bin/python", "one.py"], {}, "--setup"),
        (["build/tool"], {"bundle": "."}, ".gpulayerignore"),
        ([".venv/bin/python", "one.py"], {"bundle": ".", "setup": "uv sync"}, None),
        ([".venv/bin/python", "one.py"], {"setup": "uv sync"}, None),
        (["./run"], {"bundle": "."}, None),
    ],
)
def test_a_file_that_is_not_shipped_gets_a_note_also_for_a_remote_daemon(
    tmp_path, monkeypatch, capsys, command, options, advice
):
    monkeypatch.chdir(tree(tmp_path, dict.fromkeys(FILES, "") | {"app/.gitignore": "build/"}) / "app")
    warn_before_submit(gl.batch(command, **options), SimpleNamespace(is_local=False))
    assert [advice in note for note in capsys.readouterr().err.splitlines()] == ([True] if advice else [])


def test_the_script_of_a_job_file_is_found_beside_the_file_first(tmp_path, monkeypatch):
    monkeypatch.chdir(tree(tmp_path, dict.fromkeys(FILES, "") | {"app/job.toml": 'command = ["python3", "one.py"]'}))

    def directory(**flags):
        source = files_of(request_from_keys(with_file("app/job.toml", flags)))
        return source and source.directory

    assert directory() == str(tmp_path / "app")
    assert directory(command=["python3", "one.py"]) == str(tmp_path)
    assert directory(workdir="/srv") is None
    (tmp_path / "app/one.py").unlink()
    assert directory() == str(tmp_path)


def test_the_help_shows_that_setup_and_pre_stop_take_a_command():
    assert [FLAGS[key].metavar for key in ("setup", "pre_stop", "vendor")] == ["CMD", "CMD", "NAME"]


@pytest.fixture(scope="module")
def daemon(tmp_path_factory):
    running = Daemon(tmp_path_factory.mktemp("shipping")).start()
    try:
        yield running
    finally:
        running.end()


@pytest.mark.full
def test_a_dry_run_reports_the_bundle_or_refuses_it_and_uploads_nothing(daemon, tmp_path):
    arguments = ("submit", "--dry-run", "--bundle", str(tree(tmp_path, {"big": bytes(2**20), "a": "x"})), "--", "true")
    done = daemon.cli(*arguments)
    assert done.returncode == 0
    assert all(part in done.stderr for part in ("2 files", "big (1.0 MiB)"))
    assert not (daemon.data_dir / "chunks").exists()
    os.mkfifo(tmp_path / "culprit")
    done = daemon.cli(*arguments)
    assert (done.returncode, "culprit" in done.stderr) == (2, True)


@pytest.mark.full
def test_a_local_run_says_that_it_ignores_reuse_and_node(daemon):
    done = daemon.cli("submit", "--target", "local", "--reuse", "k", "--node", "gpu7", "--", "true")
    assert (done.returncode, "--reuse" in done.stderr, "--node" in done.stderr) == (0, True, True), done.stderr


def test_fits_shows_a_nodes_limit_for_a_job_that_requests_no_resources(daemon):
    assert "replicas could start now" in daemon.cli("resources", "list", "--fits", "--spread", "any").stdout
    assert daemon.cli_json("resources", "list", "--fits", "--spread", "any")["replicas"] == 1000
