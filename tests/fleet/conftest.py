"""The executables of the last release and of this tree."""

import subprocess
import tempfile
from pathlib import Path

import pytest

from tests.compat.release import COMMITS, LATEST
from tests.integration.conftest import make_daemon  # noqa: F401
from tests.platforms.conftest import executable  # noqa: F401
from tests.platforms.tools import CACHE, REPOSITORY


def build_released() -> Path | None:
    """Build the last release's executable once, with its own script. `.ci/run` does so first, as it may take long."""
    path = CACHE / f"gpulayer-{LATEST}"
    if path.exists():
        return path
    archive = subprocess.run(["git", "archive", COMMITS[LATEST]], cwd=REPOSITORY, capture_output=True, timeout=60)
    if archive.returncode != 0:
        return None
    CACHE.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=CACHE) as source:
        subprocess.run(["tar", "-x"], input=archive.stdout, cwd=source, check=True, timeout=60)
        subprocess.run([f"{source}/executable/build", f"{source}/built"], check=True, timeout=3600)
        return Path(source, "built").rename(path)


@pytest.fixture(scope="session")
def released() -> Path:
    return build_released() or pytest.skip(f"release {LATEST} is not in this clone; run git fetch --unshallow")
