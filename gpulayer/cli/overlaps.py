"""Warn that two attempts of a job have written to one directory. Its files may be a mixture of both."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from gpulayer.wire.api.jobs import JobStatusJson


def overlap_lines(status: JobStatusJson) -> Iterator[str]:
    for each in status.get("overlaps", ()):  # absent before 0.7.0
        yield f"warning: {each['text']}"
