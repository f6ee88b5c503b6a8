"""A command that prints a credential into a file makes that file private first."""

import os
import pty
import shlex
import stat
import subprocess
from pathlib import Path

import pytest

from tests.accounts import FIRST_ID
from tests.fakes.jupyterlab import stand_in_index
from tests.integration.daemon import SECONDS_MAX, wait_for
from tests.serving import tiny_model
from tests.serving.serve_command import chatty_engine

hub, node, shared_hub, shared_node = tiny_model.hub, tiny_model.node, tiny_model.shared_hub, tiny_model.shared_node

pytestmark = pytest.mark.shared_daemon


def start(daemon, command, stdout, prefix=()):
    env = daemon.env | {"GPULAYER_DATA_DIR": str(daemon.data_dir)}
    argv = [*prefix, *daemon.command, *shlex.split(command)]
    return subprocess.Popen(argv, env=env, stdout=stdout, stderr=subprocess.PIPE, text=True)


def run(daemon, command, stdout, prefix=()):
    process = start(daemon, command, stdout, prefix)
    stderr = process.communicate(timeout=SECONDS_MAX)[1]
    return process.returncode, stderr


@pytest.fixture
def file(tmp_path):
    """As a shell creates it for `>`, with the usual umask."""
    with open(tmp_path / "out", "wb") as file:
        os.fchmod(file.fileno(), 0o644)
        yield file


def mode_of(fd):
    return stat.S_IMODE(os.fstat(fd).st_mode)


@pytest.mark.parametrize(
    ("command", "mode"),
    [
        ("token create --join --advertise 127.0.0.1", 0o600),
        ("token create --role read --json", 0o600),
        ("token create --role invoke", 0o600),
        ("token create --role consumer --user ann,bob", 0o600),
        ("cluster backup -", 0o600),
        ("token list", 0o644),
    ],
)
def test_only_a_file_with_a_credential_becomes_private(daemon, file, command, mode):
    code, stderr = run(daemon, command, file)
    assert code == 0, stderr
    assert Path(file.name).read_bytes()
    assert mode_of(file.fileno()) == mode


def test_the_link_to_the_web_ui_is_a_credential(daemon, file):
    with start(daemon, "ui --no-browser --port 0", file) as process:
        try:
            wait_for(Path(file.name).read_bytes)
        finally:
            process.terminate()
    assert mode_of(file.fileno()) == 0o600


@pytest.mark.full
def test_the_key_of_a_served_model_is_a_credential(node, file):
    code, stderr = run(node, shlex.join(["serve", "org/Tiny-1.5", *chatty_engine(node.home)]), file)
    assert code == 0, stderr
    assert "OPENAI_API_KEY=gpl_" in Path(file.name).read_text()
    assert mode_of(file.fileno()) == 0o600


@pytest.mark.full
def test_the_link_to_a_notebook_is_a_credential(make_daemon, tmp_path, file):
    code, stderr = run(make_daemon(env=stand_in_index(tmp_path)).start(), "notebook", file)
    assert code == 0, stderr
    assert "gpl_" in Path(file.name).read_text()
    assert mode_of(file.fileno()) == 0o600


def test_a_terminal_keeps_its_mode(daemon):
    ours, theirs = pty.openpty()
    try:
        os.fchmod(theirs, 0o620)
        assert run(daemon, "token create --role read", theirs)[0] == 0
        assert mode_of(theirs) == 0o620
    finally:
        os.close(ours)
        os.close(theirs)


@pytest.mark.root
def test_no_token_is_created_for_a_file_that_cannot_be_made_private(daemon, file):
    os.fchown(file.fileno(), FIRST_ID, FIRST_ID)
    before = daemon.call("GET", "/v1/tokens")
    code, stderr = run(daemon, "token create --role admin", file, ["setpriv", "--bounding-set=-fowner"])
    assert code == 1
    assert "cannot be made private" in stderr
    assert Path(file.name).read_bytes() == b""
    assert daemon.call("GET", "/v1/tokens") == before
