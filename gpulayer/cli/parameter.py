"""Annotate a command's parameter without importing cyclopts."""

from __future__ import annotations

from typing import Any


class Parameter:
    """Takes the keyword arguments of `cyclopts.Parameter`, into which for_cyclopts.py turns it."""

    def __init__(self, **settings: Any) -> None:
        self.settings = settings
