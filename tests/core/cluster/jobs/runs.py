"""Build jobs of `gpulayer run`, for the rules that only read a state."""

from msgspec.structs import replace

from gpulayer.model.jobs.run.code import Code, Snapshot
from gpulayer.model.jobs.run.origin import Origin
from gpulayer.model.jobs.run.snapshot_paths import RUNS_DIRECTORY
from gpulayer.model.state.cluster import ClusterState
from tests.core.cluster.states import Cluster, batch, submit, succeeded

PROJECT = "/p"
RUNS = f"{PROJECT}/{RUNS_DIRECTORY}"


def run(name, *, commit="a", project=PROJECT, snapshot=None, gets=(), after=(), checkpoint=None, **more):
    """`gets` has the snapshots whose outputs it gets, and `after` the names of the jobs before it."""
    copy = snapshot and Snapshot(directory=f"{RUNS}/{snapshot}", after=tuple(f"{RUNS}/{each}" for each in gets))
    code = Code(basis="git", project=project, commit=commit * 40, snapshot=copy)
    origin = Origin(id="0" * 32, nodes=more.get("nodes", ("n1",)), checkpoint=checkpoint, code=code)
    spec = batch(name, is_from_shell=True, workdir=PROJECT, origin=origin, after=tuple(f"j-{each}" for each in after))
    job = replace(Cluster(submit(batch(name))).job(f"j-{name}"), spec=spec)
    return replace(job, stopping=succeeded(), outcome=succeeded()) if more.get("has_ended") else job


def state_of(*jobs):
    return ClusterState(jobs={job.id: job for job in jobs})
