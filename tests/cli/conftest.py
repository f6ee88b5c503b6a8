"""Provide a daemon for CLI tests. Afterwards, `leave --stop-all` must succeed on it."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.integration.daemon import Daemon


@pytest.fixture(scope="module")
def daemon(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemon]:
    """Start one daemon per test file, because a start takes a second. Each test uses its own job names."""
    home: Path = tmp_path_factory.mktemp("cli")
    running = Daemon(home).start()
    try:
        yield running
        done = running.cli("leave", "--stop-all")
        assert done.returncode == 0, done.stderr
        assert running.process is not None
        assert running.process.wait(60) == 0
    finally:
        running.end()
