"""Build the environment of gpulayer's own child processes, so that the user's modules cannot affect them."""

import os
from collections.abc import Mapping
from pathlib import Path

import gpulayer


def without_users_modules(environ: Mapping[str, str]) -> dict[str, str]:
    """Return `environ` without PYTHONPATH, whose modules could shadow standard ones, unless gpulayer needs it."""
    environment = dict(environ)
    home = Path(gpulayer.__file__).resolve().parent.parent
    if home not in [Path(entry).resolve() for entry in environment.get("PYTHONPATH", "").split(os.pathsep)]:
        environment.pop("PYTHONPATH", None)
    return environment
