"""Test that the demo shows a restart and cleans up, also after Ctrl-C."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration.daemon import living, read

DEMO_SECONDS_MAX = 180.0
"""The demo takes 20 s on an idle machine."""


def start(tmp_path: Path) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, "-m", "gpulayer", "demo"],
        env=dict(os.environ) | {"TMPDIR": str(tmp_path)},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        process_group=0,
    )


def demo_processes(tmp_path: Path) -> list[int]:
    mark = str(tmp_path).encode()
    return [pid for pid in living() if pid != os.getpid() and mark in read(f"/proc/{pid}/cmdline")]


def test_the_demo_shows_a_restart_and_leaves_nothing(tmp_path: Path) -> None:
    process = start(tmp_path)
    stdout, stderr = process.communicate(timeout=DEMO_SECONDS_MAX)
    assert process.returncode == 0, stdout + stderr
    ports = re.findall(r"replica 0 is ready (?:again )?at 127\.0\.0\.1:(\d+)", stdout)
    assert len(ports) == 2, stdout
    assert ports[0] != ports[1]
    assert "restarts=1" in stdout
    assert "audit: 0 differences" in stdout
    answered, failed = map(int, re.findall(r"requests: (\d+) \w+, (\d+) failed", stdout)[0])
    assert answered > 20
    # Only the request that the killed replica was serving.
    assert failed <= 1
    assert not list(tmp_path.iterdir())
    assert not demo_processes(tmp_path)


@pytest.mark.full
def test_ctrl_c_in_the_demo_leaves_nothing_either(tmp_path: Path) -> None:
    process = start(tmp_path)
    assert process.stdout is not None
    for line in process.stdout:
        if "is ready at" in line:
            break
    os.killpg(process.pid, signal.SIGINT)
    process.communicate(timeout=DEMO_SECONDS_MAX)
    assert process.returncode == 130
    assert not list(tmp_path.iterdir())
    assert not demo_processes(tmp_path)


@pytest.mark.full
def test_a_demo_that_fails_keeps_the_logs_of_its_daemons_and_nothing_else(tmp_path: Path) -> None:
    process = start(tmp_path)
    assert process.stdout is not None
    for line in process.stdout:
        if "n1, n2, n3" in line:
            break
    for pid in demo_processes(tmp_path):
        if b" up " in read(f"/proc/{pid}/cmdline").replace(b"\0", b" "):
            os.kill(pid, signal.SIGKILL)
    stdout, stderr = process.communicate(timeout=DEMO_SECONDS_MAX)
    assert process.returncode not in (0, 1), stderr
    (directory,) = tmp_path.iterdir()
    assert str(directory) in stdout
    assert sorted(entry.name for entry in directory.iterdir()) == ["n1.log", "n2.log", "n3.log"]
    assert not demo_processes(tmp_path)
