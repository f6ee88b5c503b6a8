"""Pack runners/slurm_job/ into one line of text, which runners/slurm.py unpacks inside a job."""

from __future__ import annotations

import base64
import json
import zlib
from collections.abc import Sequence
from functools import cache
from importlib.resources import files

PACKAGE_VARIABLE = "GL_SBATCH_PACKAGE"


@cache
def slurm_package() -> str:
    """Blocks at its first call."""
    sources = {"__init__.py": "", "runners/__init__.py": ""}
    for each in (files("gpulayer.runners") / "slurm_job").iterdir():
        if each.name.endswith(".py"):
            sources[f"runners/slurm_job/{each.name}"] = each.read_text(encoding="utf-8")
    return base64.b85encode(zlib.compress(json.dumps(sources, sort_keys=True).encode(), 9)).decode()


def with_package(env: Sequence[str]) -> list[str]:
    """Add the package to a job's variables, unless they are those of a stored job and have it."""
    if any(each.startswith(f"{PACKAGE_VARIABLE}=") for each in env):
        return list(env)
    return [*env, f"{PACKAGE_VARIABLE}={slurm_package()}"]
