"""Describe the unlisted jobs that still have files here, so that `job prune --free` can find them. Blocks.

The node has a record of a job that a person has pruned. Of any other, it knows only what the sandbox says.
"""

from collections.abc import Iterable
from contextlib import suppress

import msgspec

from gpulayer.core.disk.pruning import EndedJob
from gpulayer.core.disk.results import EndedSandbox, Standings
from gpulayer.files.atomic import atomic_write
from gpulayer.model.ids import JobId
from gpulayer.runtime.process.sandbox.sandboxes import Sandboxes

_FILE = "pruned.json"
# Keeps a response small. The largest jobs come first, and a repeated command finds the others.
FOUND_MAX = 2000


def unlisted(sandboxes: Sandboxes, ended: Iterable[EndedSandbox], standings: Standings) -> list[EndedJob]:
    recorded = {job.id: job for job in read(sandboxes)}
    found: dict[JobId, EndedJob] = {}
    others = (each for each in ended if each.job not in standings.jobs and each.job not in recorded)
    for each in sorted(others, key=lambda each: each.size.bytes, reverse=True):
        known = found.get(each.job)
        if known is None and len(found) >= FOUND_MAX:
            continue
        ended_at_utc = max(each.ended_at_utc, known.ended_at_utc if known else 0.0)
        # The survey may be from before a `job give`.
        record = sandboxes.read_attempt(each.attempt_id) or {}
        found[each.job] = EndedJob(
            id=each.job,
            name=each.job_name,
            owner=str(record.get("user") or record.get("owner") or ""),
            user=record.get("user"),
            result="",
            ended_at_utc=ended_at_utc,
            reuse=None,
        )
    return [*recorded.values(), *found.values()]


def read(sandboxes: Sandboxes) -> list[EndedJob]:
    try:
        jobs = msgspec.json.decode((sandboxes.root.parent / _FILE).read_bytes(), type=list[EndedJob])
    except OSError, msgspec.DecodeError:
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
