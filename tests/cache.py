"""The directory in which `.ci/run` and the tests keep what every clone can reuse."""

import os
from pathlib import Path

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "gpulayer-tests"
