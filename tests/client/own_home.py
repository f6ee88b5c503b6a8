"""Run commands with a home directory of their own."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.configs import clean_environment

SECONDS_MAX = 60.0


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Of a user who has no daemon."""
    for name in list(os.environ):
        if name.startswith("GPULAYER_") and name not in clean_environment():
            monkeypatch.delenv(name)
    path = tmp_path / "home"
    path.mkdir()
    monkeypatch.setenv("HOME", str(path))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(path / "config"))
    return path


def cli(*words: str, stdin: str = "", **environ: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "gpulayer", *words],
        input=stdin, capture_output=True, text=True, timeout=SECONDS_MAX, env={**os.environ, **environ}, check=False,
    )  # fmt: skip
