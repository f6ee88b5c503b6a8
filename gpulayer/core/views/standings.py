"""Describe a job for a node that has its sandboxes, so that the node can decide what they are worth. Pure."""

from collections.abc import Sequence

from gpulayer.core.cluster.services.left_files import held_directories
from gpulayer.core.disk.left_sandboxes import RevisionFiles, ServiceFiles
from gpulayer.core.disk.needs import Need
from gpulayer.core.disk.results import Standing
from gpulayer.model.ids import NodeId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.state.cluster import ClusterState, Job


def standing_of(state: ClusterState, job: Job, needs: Sequence[Need] = (), node: NodeId | None = None) -> Standing:
    """`needs` is the job's entry in `needed_files`. With `node`, only the needs that concern it count."""
    # A checkpoint has a record on its node, which protects exactly its sandbox.
    of_results = [each for each in needs if each.cause != "checkpoint"]
    # An ended stateful service is protected for its own files, and for packages that no setup would install again.
    needs_packages = any(each.cause != "protected" or job.spec.setup is None for each in of_results)
    # The tasks of an array end long before the array does.
    has_ended = not job.is_live or job.tasks is not None
    # The directories of a service become results when it ends, and its first replica may stop long before the last.
    is_in_service = job.is_live and job.stopping is None
    specs = (job.spec, *(each.spec for each in job.past))
    return Standing(
        owner=job.owner,
        is_live_service=job.is_live and job.spec.kind == "service",
        kept_at_utc=job.retention.kept_at_utc,
        may_lose_environment=has_ended and job.spec.reuse is None and not needs_packages,
        needs=tuple(each.on_node(node) for each in needs),
        service_files=_service_files(state, job, node),
        keeps_no_files=is_in_service and all(map(_keeps_no_files, specs)),
        is_live_batch=job.is_live and job.spec.kind == "batch",
        idle_since_utc=max(job.ended_at_utc or 0.0, job.retention.released_at_utc),
    )


def _keeps_no_files(spec: JobSpec) -> bool:
    is_replaceable = spec.movable or spec.is_autoscaled or bool(spec.models)
    has_lasting_files = spec.stateful or spec.checkpoint is not None or spec.reuse is not None
    return spec.kind == "service" and is_replaceable and not has_lasting_files


def _service_files(state: ClusterState, job: Job, node: NodeId | None) -> ServiceFiles | None:
    """Return None for a job that can have left nothing on the node."""
    if job.spec.kind != "service":
        return None
    left = {
        each.index: records for each in job.replicas if (records := tuple(one for one in each.left if one.node == node))
    }
    specs = (job.spec, *(each.spec for each in job.past))
    if not job.is_live or not any(spec.may_own_files for spec in specs):
        return ServiceFiles(left=left) if left else None
    here = (each for each in job.replicas if any(one.node == node for one in held_directories(job, each).values()))
    return ServiceFiles(
        current=_revision_files(job.spec),
        past={each.number: _revision_files(each.spec) for each in job.past},
        is_stateful=job.spec.stateful,
        replicas_here=frozenset(each.index for each in here),
        left=left,
        unlisted={each.index: each.unlisted_attempts for each in job.replicas if each.unlisted_attempts},
    )


def _revision_files(spec: JobSpec) -> RevisionFiles:
    # The working directory of a container is no path of the host.
    return RevisionFiles(spec.may_own_files, spec.workdir if spec.image is None else None, spec.bundle)
