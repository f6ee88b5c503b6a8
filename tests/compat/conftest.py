"""Fixtures for the compatibility tests."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.compat.release import Release, extract
from tests.fakes.nvml import locks_of_fakes  # noqa: F401
from tests.integration.conftest import make_daemon  # noqa: F401
from tests.integration.local_cluster import Hosts


@pytest.fixture(scope="session")
def release(tmp_path_factory: pytest.TempPathFactory) -> Release:
    return extract(tmp_path_factory.mktemp("release"))


@pytest.fixture
def old_cluster(release: Release, tmp_path: Path) -> Iterator[Hosts]:
    """Three running daemons of the release, all of them voters."""
    hosts = Hosts(tmp_path, 3)
    for daemon in hosts.all:
        daemon.command = list(release.command)
    try:
        yield hosts.start()
    finally:
        hosts.end()
