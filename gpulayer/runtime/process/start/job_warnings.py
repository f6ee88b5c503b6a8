"""Record a warning about an attempt in the cluster's log, before its command starts."""

import trio

from gpulayer.core.cluster.commands import WarnJob
from gpulayer.model.errors import GpulayerError, Refused
from gpulayer.model.jobs.warnings import TEXT_LENGTH_MAX, KeptCode
from gpulayer.runtime.process.attempt_context import AttemptContext

# This outlasts an election. Without a leader, the warning is only in the replica's log.
COMMIT_SECONDS_MAX = 30.0
RETRY_SECONDS = 0.5


async def record_warning(context: AttemptContext, code: KeptCode, text: str, notes: list[str]) -> None:
    """Wait for the commit, so that the job cannot succeed without the warning. Adds a line to `notes`."""
    notes.append(f"warning: {text}")
    id = context.id
    report = WarnJob(
        job=id.replica.job, replica=id.replica.index, attempt=id.attempt, code=code, text=text[:TEXT_LENGTH_MAX]
    )
    with trio.move_on_after(COMMIT_SECONDS_MAX):
        while not context.cluster.is_withdrawn(id):
            try:
                await context.cluster.commit(report)
            except Refused:
                return  # the attempt has ended, or the cluster's feature level is too low
            except GpulayerError:
                await trio.sleep(RETRY_SECONDS)
            else:
                return
