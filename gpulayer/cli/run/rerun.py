"""Send a rerun, and add this shell's variables and streams if the job is from `gpulayer run`."""

from gpulayer.cli.render import note
from gpulayer.client.internal import send, transport_of
from gpulayer.client.methods.calls import Call
from gpulayer.client.requests import JobRequest
from gpulayer.client.run import origin
from gpulayer.client.sync import Client, Job
from gpulayer.model.errors import Refused
from gpulayer.model.jobs.run.origin import NEEDS_ORIGIN
from gpulayer.model.jobs.spec_rules import has_one_command
lazy from gpulayer.cli.run.streams import own_streams
lazy from gpulayer.client.run.run_again import Choices, earlier_run, rerun
lazy from gpulayer.wire.api.responses.job_actions import RerunJobJson


def rerun_from_here(
    client: Client,
    job: Job,
    call: Call[RerunJobJson],
    *,
    is_attached: bool,
    recorded_variables: bool,
    current_code: bool,
) -> tuple[RerunJobJson, origin.Run | None]:
    """Also return what following such a job takes, or None for any other job."""
    if recorded_variables or current_code:
        origin.require_run(job.status())
    try:
        return send(client, call), None
    except Refused as error:
        if error.code != NEEDS_ORIGIN:
            raise
    origin.require_linux()
    earlier = earlier_run(transport_of(client), job.id, call)
    streams = own_streams() if is_attached and has_one_command(earlier.spec) else None
    response = rerun(transport_of(client), call, earlier, Choices(recorded_variables, current_code), streams, note)
    return response, origin.Run(JobRequest(spec=earlier.spec, is_named=True), None, streams)
