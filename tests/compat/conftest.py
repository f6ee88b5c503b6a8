"""Fixtures for the compatibility tests."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.compat.release import COMMITS, Release, extract
from tests.fakes.nvml import locks_of_fakes  # noqa: F401
from tests.integration.conftest import ONE_GPU, make_daemon  # noqa: F401
from tests.integration.local_cluster import Hosts
from tests.own_ports import free_port


@pytest.fixture(params=COMMITS)
def version(request: pytest.FixtureRequest) -> str:
    """Each release in turn. A test or a file selects fewer with `parametrize("version", …)`."""
    return str(request.param)


@pytest.fixture
def release(version: str) -> Release:
    return extract(version)


@pytest.fixture
def old_cluster(release: Release, tmp_path: Path) -> Iterator[Hosts]:
    """Three running voters of the release, each with one GPU and with a gateway port that survives a restart."""
    hosts = Hosts(tmp_path, 3, config=ONE_GPU)
    for daemon in hosts.all:
        daemon.config_path.write_text(daemon.config_path.read_text().replace("GPU-a", f"GPU-{daemon.name}"))
        daemon.env["GPULAYER_GATEWAY_PORT"] = str(free_port())
        daemon.command = list(release.command)
    try:
        yield hosts.start()
    finally:
        hosts.end()
