"""Send a rerun, and add this shell's variables and streams if the job is from `gpulayer run`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from gpulayer.client import origin
from gpulayer.client.calls import Call
from gpulayer.client.sync import Client, Job, send, transport_of
from gpulayer.model.errors import Refused
from gpulayer.model.jobs.origin import NEEDS_ORIGIN
from gpulayer.model.jobs.spec_rules import has_one_command

if TYPE_CHECKING:
    from gpulayer.wire.api.responses.job_actions import RerunJobJson


def rerun_from_here(
    client: Client, earlier: Job, call: Call[RerunJobJson], *, is_attached: bool
) -> tuple[RerunJobJson, origin.Run | None]:
    """Also return what following such a job takes, or None for any other job."""
    try:
        return send(client, call), None
    except Refused as error:
        if error.code != NEEDS_ORIGIN:
            raise
    origin.require_linux()
    from gpulayer.cli.run.streams import own_streams

    run = origin.earlier_run(transport_of(client), earlier.id)
    if is_attached and has_one_command(run.request.spec):
        run = run._replace(streams=own_streams())
    return origin.rerun(transport_of(client), call, run), run
