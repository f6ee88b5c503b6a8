"""Remember the pruned jobs that still have sandboxes here, so that a later `job prune --free` can find them. Blocks.

A job that the cluster lacks for another reason, such as a restored backup, is not among them. If the record is lost,
the sandboxes merely stay until they expire.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

import msgspec

from gpulayer.core.disk.pruning import EndedJob
from gpulayer.files.atomic import atomic_write
from gpulayer.runtime.process.sandbox.sandboxes import Sandboxes

_FILE = "pruned.json"


def read(sandboxes: Sandboxes) -> list[EndedJob]:
    try:
        jobs = msgspec.json.decode((sandboxes.root.parent / _FILE).read_bytes(), type=list[EndedJob])
    except (OSError, msgspec.DecodeError):
        return []
    return _with_sandboxes(sandboxes, jobs)


def add(sandboxes: Sandboxes, jobs: Iterable[EndedJob]) -> None:
    if added := _with_sandboxes(sandboxes, jobs):
        merged = list(dict.fromkeys([*read(sandboxes), *added]))
        with suppress(OSError):  # a full disk must not prevent the deletion
            atomic_write(sandboxes.root.parent / _FILE, msgspec.json.encode(merged))


def _with_sandboxes(sandboxes: Sandboxes, jobs: Iterable[EndedJob]) -> list[EndedJob]:
    by_id = {job.id: job for job in jobs}
    present = {attempt.replica.job for attempt in sandboxes.attempts_of(by_id)}
    return [job for job in by_id.values() if job.id in present]
