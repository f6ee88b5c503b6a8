"""Provide the latest release's source and the present source, for a benchmark that runs the daemons of both."""

import argparse
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from tests.compat.release import LATEST, extract

ROOT = Path(__file__).parents[2]


class Source(NamedTuple):
    label: str
    directory: Path

    @property
    def command(self) -> list[str]:
        """-P keeps the working directory, which may be this repository, out of Python's path."""
        return ["env", f"PYTHONPATH={self.directory}", sys.executable, "-P", "-m", "gpulayer"]


def add_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--only", choices=("now", "release"), help="run one source instead of both")


@contextmanager
def sources(only: str | None) -> Iterator[list[Source]]:
    """Yield the release and then the present source, or the one that `only` names."""
    with tempfile.TemporaryDirectory() as parent:
        release = [] if only == "now" else [Source(LATEST, extract(LATEST, Path(parent)).directory)]
        yield release if only == "release" else [*release, Source("now", ROOT)]
