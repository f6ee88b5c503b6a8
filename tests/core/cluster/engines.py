"""Provide builders for nodes with a container engine, and for their reports about images."""

from msgspec.structs import replace

from gpulayer.core.cluster.commands import ImagePulled, RaiseFeatureLevel, UpdateJob
from gpulayer.model.jobs.image import Containers, ImagePin, image_key
from gpulayer.model.reasons.reason import Reason
from tests.core.cluster.states import Cluster, admit, gpu, refused

A, B = (ImagePin(id=f"sha256:{digit * 64}", digest=f"example.org/app@sha256:{digit * 64}") for digit in "ab")
UNKNOWN = Reason(code="image_unavailable", text="manifest unknown")
UNREACHABLE = Reason(code="pull_failed", text="connection refused")


def engine(*images, error=""):
    return Containers(engine="podman", version="4.3", error=error, images=tuple(sorted(map(image_key, images))))


def node(name, *images, gpus=1, error=""):
    plain = admit(name, *(gpu(f"{name}-g{number}") for number in range(gpus)))
    return replace(plain, capabilities=replace(plain.capabilities, containers=engine(*images, error=error)))


def cluster_of(*commands):
    return Cluster(RaiseFeatureLevel(level=1, nodes=frozenset()), *commands)


def pulled(copy, pin=None, *, revision=None, failure=None):
    job, index = copy.replica.job, copy.replica.index
    revision = revision or copy.revision
    return ImagePulled(job=job, replica=index, attempt=copy.attempt, revision=revision, pin=pin, failure=failure)


def refusal(copy, reason):
    return refused(job=copy.replica.job, replica=copy.replica.index, attempt=copy.attempt, reason=reason)


def update(job, *, renews=False, **changes):
    """Return an update as the API proposes it, without a pin."""
    needs = replace(job.spec.requirements, image=changes.pop("image", job.spec.image))
    spec = replace(job.spec, requirements=needs, image_pin=None, **changes)
    return UpdateJob(job=job.id, spec=spec, revision=job.revision, renews=renews)
