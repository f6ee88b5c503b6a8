"""Pack runners/slurm_job/ into one line of text, which runners/slurm.py unpacks inside a job."""

import base64
import json
import zlib
from functools import cache
from importlib.resources import files


@cache
def slurm_package() -> str:
    """Blocks at its first call."""
    sources = {"__init__.py": "", "runners/__init__.py": ""}
    for each in (files("gpulayer.runners") / "slurm_job").iterdir():
        if each.name.endswith(".py"):
            sources[f"runners/slurm_job/{each.name}"] = each.read_text(encoding="utf-8")
    return base64.b85encode(zlib.compress(json.dumps(sources, sort_keys=True).encode(), 9)).decode()
