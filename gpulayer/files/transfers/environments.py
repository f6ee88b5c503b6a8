"""Recognize virtual environments, which hold absolute paths and therefore do not work on another host."""

import os

_MARKERS = ("pyvenv.cfg", "conda-meta")


def is_environment(path: str) -> bool:
    return any(os.path.exists(f"{path}/{name}") for name in _MARKERS)
