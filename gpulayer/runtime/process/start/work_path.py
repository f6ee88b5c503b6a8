"""Choose and prepare the path at which a job with a checkpoint runs (runtime/checkpoints/work_path.py). Blocks."""

import os
import zlib
from collections.abc import Container
from contextlib import suppress

from gpulayer.core.replica.messages import Order
from gpulayer.files.transfers.tree_reader import open_below
from gpulayer.model.ids import AttemptId
from gpulayer.runtime.checkpoints.work_path import MOUNTED, TEMPORARY, can_mount, move_out
from gpulayer.runtime.process.attempt_context import AttemptContext
from gpulayer.runtime.process.sandbox.sandboxes import attempt_id
from gpulayer.runtime.process.shim_link import Json

PATH_IN_USE = "warning: another job has this job's usual path, so paths stored in its checkpoint may not be valid"


def choose_work_path(context: AttemptContext, order: Order, live: Container[AttemptId]) -> Json:
    """Return the keys for attempt.json, which are missing if the path is in use. Raises OSError."""
    spec = order.spec
    if spec.checkpoint is None:
        return {}
    if spec.image is not None:
        return {"work_path": MOUNTED}
    if can_mount():
        return {"work_path": MOUNTED, "work_mount": [str(context.host.sandboxes.work(context.id)), MOUNTED]}
    # A resumed job has another id but the same name. The ranks of a gang read the paths that rank 0 has stored.
    index = context.id.replica.index if spec.nodes is None else 0
    key = f"{order.job_name}.{index}-{zlib.crc32(repr((spec.argv, spec.requirements.user)).encode()):08x}"
    work = move_out(context.directory, key, lambda sandbox: attempt_id(sandbox) in live)
    return {} if work is None else {"work_path": str(work)}


def make_temporary_directory(context: AttemptContext) -> None:
    """Create the $TMPDIR of a job whose working directory is mounted. Raises OSError."""
    account = context.runs_as.account
    work = os.open(context.host.sandboxes.work(context.id), os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        with suppress(NotADirectoryError):  # the job's own file or link of that name stays
            os.close(open_below(work, TEMPORARY, account and (account.uid, account.gid), creates=True))
    finally:
        os.close(work)
