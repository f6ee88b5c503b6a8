"""Turn the name on a command line into a job's handle."""

from contextlib import suppress

from gpulayer.cli.render import note
from gpulayer.client.internal import transport_of
from gpulayer.client.methods.calls import is_model_name
from gpulayer.client.sync import Client, Job
from gpulayer.model.errors import GpulayerError
lazy from gpulayer.client.run.earlier_code import status_of_run


def job_handle(client: Client, name: str) -> Job:
    """Return a handle without a lookup. The request that follows reports an unknown job."""
    return client.job(name) if is_model_name(name) else Job(client, name, name)


def job_with_its_owner_noted(client: Client, name: str) -> Job:
    """Say so if a name has found somebody else's job, because colleagues often use the same names."""
    job = client.job(name)
    if name != job.id:
        with suppress(GpulayerError):  # the command reports its own errors
            owner = job.status().get("owner")
            if owner and owner != client.whoami()["name"]:
                note(f"{job.name} is the job {job.id} of {owner}")
    return job


def run_with_task(client: Client, job: Job, task: int) -> Job:
    """After `job rerun --failed`, a task that had succeeded belongs to an earlier run of the sweep."""
    with suppress(GpulayerError):  # the command reports its own errors
        found = status_of_run(transport_of(client), job.id, task)
        if found["id"] != job.id:
            note(f"task {task} comes from the earlier run {found['id']}")
            return Job(client, found["id"], found["name"])
    return job
