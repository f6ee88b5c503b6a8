"""Refuse an update that would leave behind the files which a service has written while it was in use.

For example, `app` stores its rows in its directory, and is not `--stateful`. A new instance would answer without them.
"""

from contextlib import suppress

import trio
from starlette.requests import Request

from gpulayer.api.components.facade import NodeFacade
from gpulayer.api.http.peer_calls import urgent_call
from gpulayer.api.http.request_context import node_of
from gpulayer.api.jobs.replica_owner import attempt_named
from gpulayer.model.errors import GpulayerError, Refused
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.jobs.run.code import changed_text
from gpulayer.model.state.cluster import Job
from gpulayer.runtime.storage.own_files import SEARCH_SECONDS_MAX, written_since_ready

_WAIT_SECONDS_MAX = SEARCH_SECONDS_MAX + 1


async def check_leaves_no_files(request: Request, job: Job, spec: JobSpec) -> None:
    """Raise Refused if new processes of `spec` would lack files. A node that does not answer refuses nothing."""
    keeps_directory = spec.stateful or spec.reuse is not None or job.spec.workdir is not None
    # `job update --unset stateful` says that the files do not matter.
    if keeps_directory or job.spec.stateful or not (job.spec.may_own_files and spec.may_own_files):
        return
    with trio.move_on_after(_WAIT_SECONDS_MAX):
        for instance in (replica.assignment for replica in job.wanted):
            if instance is not None and (names := await _written_by(request, instance)):
                message = f"the update would start {job.name} without the files that it has written"
                hint = (
                    "add --stateful to keep them, or --movable if they do not matter; "
                    "in a file, write stateful = true or movable = true"
                )
                raise Refused(f"{message}: {changed_text(names)}", hint=hint)


async def _written_by(request: Request, instance: Assignment) -> list[str]:
    with suppress(GpulayerError):
        return await _search.on(node_of(request), instance.node, str(instance.id))
    return []


@urgent_call("own-files", seconds=_WAIT_SECONDS_MAX, response_key="names")
async def _search(node: NodeFacade, attempt: str) -> list[str]:
    sandbox = node.replicas.supervisor.sandbox_path(attempt_named(attempt))
    names = await trio.to_thread.run_sync(written_since_ready, sandbox, abandon_on_cancel=True)
    return [name if name.isprintable() else ascii(name) for name in names]
