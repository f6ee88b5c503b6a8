"""Correct the end of a job for this node's clock, which has given its files their times."""

from __future__ import annotations

from pathlib import Path

from msgspec.structs import replace

from gpulayer.model.jobs.job_end import JobEnd
from gpulayer.runtime.process.sandbox.sandboxes import Sandboxes, attempt_id


def local_end(end: JobEnd, sandbox: Path) -> JobEnd:
    """If the leader's clock is behind, a job's last files would seem to be from after its end. Blocks."""
    attempt = attempt_id(sandbox.name)
    runs = [] if attempt is None else Sandboxes(sandbox.parent.parent).runs(attempt)
    exits = [run.exit.get("ended_at_utc", 0.0) for run in runs if run.exit is not None]
    return replace(end, at_utc=max([end.at_utc, *exits]))
