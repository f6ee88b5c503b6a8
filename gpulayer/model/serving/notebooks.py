"""Recognize a person's notebook among the jobs, and count its GPUs. optional/notebooks/rules.py builds and opens it."""

import re
from hashlib import sha256

from gpulayer.model import history
from gpulayer.model.ids import NAME_PATTERN, TokenId
from gpulayer.model.state.cluster import ClusterState, Job

SECRET = "gpulayer.notebook"
SECRET_REFERENCE = f"{SECRET}=NOTEBOOK_SEED"
KEY_LABEL = "notebook link"
# With the prefix and the digest, a name then has 63 characters.
_READABLE_CHARS_MAX = 42


def notebook_name(owner: str) -> str:
    """Return notebook-alice for alice, and a name like notebook-alice-b-sso--0123456789 for Alice.B@sso."""
    readable = re.sub(r"[^a-z0-9]+", "-", owner.lower()).strip("-")
    if readable == owner and NAME_PATTERN.fullmatch(f"notebook-{owner}"):
        return f"notebook-{owner}"
    # No name of the first kind has two hyphens in a row.
    return f"notebook-{readable[:_READABLE_CHARS_MAX]}--{sha256(owner.encode()).hexdigest()[:10]}"


def is_notebook(job: Job) -> bool:
    return SECRET_REFERENCE in job.spec.secrets and job.name == notebook_name(job.owner)


def is_given_notebook(job: Job) -> bool:
    """Return whether the job was the notebook of another owner, whose name it still has."""
    return SECRET_REFERENCE in job.spec.secrets and job.name.startswith("notebook-") and not is_notebook(job)


def copy_command(id: str, name: str, owner: str) -> str:
    """Return the command that copies a given notebook into a folder of the owner's own."""
    return f"gpulayer job cp {id}:. from-{name} && gpulayer job cp from-{name} {notebook_name(owner)}:."


def live_notebook(state: ClusterState, owner: str) -> Job | None:
    """Return an owner's notebook, unless it has been cancelled."""
    own = (job for job in state.live_jobs_named(notebook_name(owner)) if job.owner == owner)
    return next((job for job in own if is_notebook(job) and job.stopping is None), None)


def running_milli(job: Job) -> int:
    """Return the GPUs with which a notebook runs. During an update they differ from those of its specification."""
    running = (replica.assignment for replica in job.replicas if replica.assignment is not None)
    return sum(job.spec_of(each.revision).requirements.gpus_milli for each in running)


def kept_milli(job: Job) -> int:
    """Return the GPUs that a notebook holds or waits for."""
    return max(running_milli(job), job.spec.requirements.gpus_milli * job.size)


def notebook_to_park(state: ClusterState, owner: str) -> Job | None:
    """Return the notebook that the owner's end date or removal would park."""
    job = live_notebook(state, owner) if history.bounds_notebooks(state) else None
    return job if job is not None and kept_milli(job) else None


def parking_hint(job: Job) -> str:
    """Name an admin's equivalent of `gpulayer notebook --stop`."""
    return f"to free its GPUs and keep its files: gpulayer job scale {job.name} 0"


def link_keys(state: ClusterState, job: Job) -> list[TokenId]:
    """Return the keys of a notebook's links, oldest first."""
    of_links = (key for key in state.tokens.values() if key.job == job.name and key.label == KEY_LABEL)
    own = [key for key in of_links if key.rules is not None and key.rules.owner == job.owner]
    own.sort(key=lambda key: key.created_at_utc)
    return [key.id for key in own]
