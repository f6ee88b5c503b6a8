"""Small programs for tests to submit. Each uses only the standard library and starts in tens of milliseconds."""

import os
import sys
from pathlib import Path

# -I -S skip the environment and site packages, which halves the startup time.
PYTHON = [os.environ.get("GPULAYER_TEST_PYTHON", sys.executable), "-I", "-S"]
HERE = Path(__file__).parent


def serve(*options: str) -> list[str]:
    """Return the command of an HTTP server on $HOST:$PORT; see serve.py."""
    return [*PYTHON, str(HERE / "serve.py"), *options]


def sh(script: str) -> list[str]:
    return ["/bin/sh", "-c", script]


def python(source: str) -> list[str]:
    return [*PYTHON, "-c", source]
