"""Run a benchmark's code on the latest release's source and on the present source."""

import argparse
import importlib
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import gpulayer

ROOT = Path(__file__).parents[2]


class Source(NamedTuple):
    label: str
    directory: Path

    def python(self, *arguments: str, **options: Any) -> subprocess.CompletedProcess[bytes]:
        """Run Python with this source's `gpulayer`, and the present `tests`."""
        environment = os.environ | {"PYTHONPATH": f"{self.directory}{os.pathsep}{ROOT}"}
        # Without -P, the working directory would come before PYTHONPATH.
        return subprocess.run([sys.executable, "-P", *arguments], env=environment, check=True, **options)

    def call(self, function: Callable[..., Any], *arguments: object) -> Any:
        """Call a function of an importable module in a new process. The arguments and the result must be JSON."""
        call = [str(self.directory), function.__module__, function.__name__, arguments]
        done = self.python("-m", __name__, input=json.dumps(call).encode(), stdout=subprocess.PIPE)
        return json.loads(done.stdout)


def add_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--only", choices=("now", "release"), help="run one source instead of both")


@contextmanager
def sources(only: str | None) -> Iterator[list[Source]]:
    """Yield the release and then the present source, or the one that `only` names."""
    from tests.compat.release import LATEST, extract  # the called process does not need it

    with tempfile.TemporaryDirectory() as parent:
        release = [] if only == "now" else [Source(LATEST, extract(LATEST, Path(parent)).directory)]
        yield release if only == "release" else [*release, Source("now", ROOT)]


def _serve_call() -> None:
    directory, module, name, arguments = json.load(sys.stdin)
    assert Path(gpulayer.__file__).parent.parent.samefile(directory), f"imported {gpulayer.__file__}"
    json.dump(getattr(importlib.import_module(module), name)(*arguments), sys.stdout)


if __name__ == "__main__":
    _serve_call()
