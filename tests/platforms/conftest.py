"""Fixtures for running gpulayer on other Pythons, SQLites and C libraries, and as a single executable."""

import os
from pathlib import Path

import pytest


@pytest.fixture(scope="session")
def executable() -> Path:
    path = os.environ.get("GPULAYER_TEST_EXECUTABLE", "")
    if not os.path.isfile(path):
        pytest.skip("run executable/build, and set GPULAYER_TEST_EXECUTABLE to its output")
    return Path(path).absolute()
