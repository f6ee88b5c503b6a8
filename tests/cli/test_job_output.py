"""A job's output reaches the user byte for byte, and without waiting for a newline."""

import json
import os
import select
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.configs import clean_environment
from tests.integration.daemon import GPULAYER, SECONDS_MAX, Daemon

pytestmark = pytest.mark.full

AWKWARD = "bytes(range(256)) + b'x' * 200_000 + b'\\r\\n' + '€'.encode() * 50_000 + b'\\n\\nno newline'"
BAR = "printf '\\rstep 1' >&2; until [ -e go ]; do sleep 0.05; done; printf '\\rstep 2\\n' >&2"


def start(daemon: Daemon, *words: str, **options: Any) -> subprocess.Popen[bytes]:
    env = clean_environment() | {"GPULAYER_DATA_DIR": str(daemon.data_dir)} | options.pop("env", {})
    options = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE} | options
    return subprocess.Popen([*GPULAYER, *words], env=env, **options)


def read_until(pipe: Any, wanted: bytes) -> bytes:
    seen = b""
    while wanted not in seen:
        assert select.select([pipe], [], [], SECONDS_MAX)[0], seen
        chunk = os.read(pipe.fileno(), 4096)
        assert chunk, seen
        seen += chunk
    return seen


@pytest.mark.parametrize("target", ["remote", "local"])
def test_an_attached_batch_writes_the_same_bytes(daemon: Daemon, target: str) -> None:
    command = [sys.executable, "-c", f"import sys; sys.stdout.buffer.write({AWKWARD})"]
    output, _ = start(daemon, "submit", "--target", target, "--", *command).communicate(timeout=SECONDS_MAX)
    assert output == subprocess.check_output(command)


def test_a_progress_bar_is_shown_while_it_runs(daemon: Daemon, tmp_path: Path) -> None:
    with start(daemon, "submit", "--name", "bar", "--workdir", str(tmp_path), "sh", "-c", BAR) as attached:
        try:
            seen = read_until(attached.stderr, b"\rstep 1")
            logs = start(daemon, "job", "logs", "-f", "bar")
            followed = read_until(logs.stdout, b"\rstep 1")
        finally:
            (tmp_path / "go").touch()
        assert (seen + attached.communicate(timeout=SECONDS_MAX)[1]).endswith(b"\rstep 1\rstep 2\n")
    assert b"\n\rstep 1\rstep 2\n--- " in followed + logs.communicate(timeout=SECONDS_MAX)[0]


def test_json_is_valid_in_an_ascii_locale(daemon: Daemon) -> None:
    daemon.wait_ended(job := daemon.batch(["echo", "café 🚀"]))
    ascii_only = {"LC_ALL": "C", "PYTHONCOERCECLOCALE": "0", "PYTHONUTF8": "0"}
    output, _ = start(daemon, "job", "logs", "--json", job, env=ascii_only).communicate(timeout=SECONDS_MAX)
    assert "café 🚀" in [json.loads(line)["text"] for line in output.splitlines()]


def test_waiting_input_gets_a_note(daemon: Daemon) -> None:
    for sent, is_noted in ((b"echo hello\n", True), (b"", False)):
        _, errors = start(daemon, "submit", "bash", stdin=subprocess.PIPE).communicate(sent, SECONDS_MAX)
        assert (b"standard input" in errors) == is_noted
