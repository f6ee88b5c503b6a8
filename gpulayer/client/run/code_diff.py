"""Compare the code of a job's snapshot with its commit, its project, or the code of another job. Blocks.

The files are read on this machine. The daemon only says where they are.
"""

import os
from typing import Literal

from gpulayer.client.connecting.transport import Transport
from gpulayer.client.run.earlier_code import code_in, require_snapshot_here, status_of_run
from gpulayer.files.snapshots.code_version import Frozen
from gpulayer.files.snapshots.patch import has_moved_on, patch_of
from gpulayer.files.snapshots.scratch_repository import CommitMissing
from gpulayer.model.errors import Refused, escaped
from gpulayer.model.jobs.files.inputs import job_and_task
lazy from gpulayer.wire.api.responses.code_diff import CodeDiffJson


def code_diff(transport: Transport, job: str, other: str | None) -> CodeDiffJson:
    """Each name may be that of a task, such as grid.2. As `other`, "." is the job's project. Raises GpulayerError."""
    name, frozen = _frozen_code(transport, job)
    base: Frozen | Literal["project"] | None = None
    if other is not None:
        base = "project" if other == "." else _frozen_code(transport, other)[1]
    if not isinstance(base, Frozen) and frozen.code.commit is None:
        message = f"the project of {name} had no Git commit to compare with"
        raise Refused(message, hint=f"compare it with another job: gpulayer job diff {job} OTHER")
    try:
        patch = patch_of(frozen, base)
        is_outdated = base is None and has_moved_on(frozen.code)
    except CommitMissing as error:
        affected = job if error.commit == frozen.code.commit else other
        hint = f"fetch that commit from a clone, or copy the job's files: gpulayer job cp {affected}:. NEW_DIRECTORY"
        raise Refused(f"cannot compare the code of {affected}: {error.strerror}", hint=hint) from None
    except OSError as error:
        where = f": {error.filename}" if error.filename else ""
        message = escaped(f"cannot compare the code of {name}: {error.strerror}{where}")
        raise Refused(message, hint=escaped(f"its files are in {frozen.snapshot}")) from None
    return {
        "project": frozen.code.project,
        "commit": frozen.code.commit,
        "patch": patch.text.decode("utf-8", "surrogateescape"),
        "added": patch.added,
        "modified": patch.modified,
        "deleted": patch.deleted,
        "not_included": patch.not_included,
        "lost": patch.lost,
        "uncommitted": patch.uncommitted,
        "has_moved_on": is_outdated,
    }


def _frozen_code(transport: Transport, text: str) -> tuple[str, Frozen]:
    status = status_of_run(transport, *job_and_task(text))
    code = code_in(status)
    snapshot = require_snapshot_here(status)
    assert code is not None
    assert status["origin"] is not None
    checkpoint = status["origin"]["checkpoint"]
    if checkpoint is not None:
        checkpoint = os.path.relpath(os.path.join(status["workdir"] or "", checkpoint), snapshot)
    return status["name"], Frozen(code, snapshot, checkpoint)
