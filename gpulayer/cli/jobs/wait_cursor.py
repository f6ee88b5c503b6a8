"""The file in which `job wait --any --cursor-file` records the jobs that it has returned.

It lists their ids, and not the time of the latest end. Several jobs can end at the same time, also in later log
entries after a clock was set back, so a time could skip one.
"""

import os
import re

from gpulayer.model.errors import InvalidRequest, escaped

# Enough for a million jobs.
_BYTES_MAX = 16 * 2**20
_JOB_ID = re.compile(r"j-[a-z0-9]+")


def returned_jobs(path: str) -> set[str]:
    """Read the file, and create it if it is missing, so that a bad path fails before the wait."""
    if os.path.exists(path) and not os.path.isfile(path):
        raise _unusable(path, "it is not a regular file")
    try:
        with open(path, "a+", errors="replace") as file:
            file.seek(0)
            content = file.read(_BYTES_MAX + 1)
    except OSError as error:
        raise _unusable(path, str(error.strerror)) from None
    if len(content) > _BYTES_MAX:
        raise _unusable(path, "it is too large")
    ids = set(content.split())
    if not all(map(_JOB_ID.fullmatch, ids)):
        raise _unusable(path, "it has something other than the ids of jobs")
    return ids


def record_returned(path: str, job_id: str) -> None:
    try:
        with open(path, "a") as file:
            print(job_id, file=file)
    except OSError as error:
        raise _unusable(path, str(error.strerror)) from None


def _unusable(path: str, why: str) -> InvalidRequest:
    return InvalidRequest(escaped(f"cannot use {path} as a cursor: {why}"), hint="name a new file that you can write")
