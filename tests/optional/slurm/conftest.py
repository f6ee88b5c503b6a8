"""A cluster of two nodes for each test file, and a project for each test."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.integration.local_cluster import Hosts
from tests.optional.slurm.project import CONFIG, Project


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosts]:
    made = Hosts(tmp_path_factory.mktemp("slurm"), 2, config=CONFIG)
    try:
        yield made.start()
    finally:
        made.end()


@pytest.fixture
def project(hosts: Hosts, tmp_path: Path) -> Project:
    return Project(hosts, tmp_path)
