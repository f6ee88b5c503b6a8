"""Warn if an attempt has installed its snapshot into an environment that others use."""

from collections.abc import Sequence

from gpulayer.files.snapshots.environments import redirected_environments
from gpulayer.model.errors import escaped
from gpulayer.runtime.process.end.ended import Ended, Finding
from gpulayer.runtime.process.job_account import call_as_job
from gpulayer.runtime.process.start.data import lists_directory


async def check_environments(ended: Ended) -> Sequence[Finding]:
    snapshot = ended.order.spec.snapshot
    if snapshot is None:
        return []
    directory = lists_directory(snapshot)
    found = await call_as_job(redirected_environments, directory, ended.sandbox, has_account=ended.has_account)
    # A job keeps one text for each code. `job prune --free` names the next environment.
    return [Finding("environment_changed", escaped(each.text)) for each in found[:1]]
