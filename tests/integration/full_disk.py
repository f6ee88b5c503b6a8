"""A small file system that can be filled."""

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.root import require_root

QUARTER_MIB = 256 * 1024


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """Provide a file system of 40 MiB."""
    place = tmp_path / "disk"
    place.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", "size=40m", "gpulayer-test", str(place)]
    require_root()
    if subprocess.run(mount, capture_output=True, check=False).returncode:
        pytest.skip("cannot mount a file system")
    yield place
    subprocess.run(["umount", "-l", str(place)], check=True)


def fill(path: Path) -> None:
    """Write to the file until the disk is full."""
    with open(path, "ab", buffering=0) as file:
        for size in (QUARTER_MIB, 4096, 512):
            try:
                while True:
                    file.write(b"\0" * size)
            except OSError:
                continue
