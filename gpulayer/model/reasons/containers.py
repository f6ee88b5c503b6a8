"""Declare the reasons that concern an image or a container engine."""

from gpulayer.model.reasons import files
from gpulayer.model.reasons.kind import NO_ACTION, ReasonKind, codes_of, end_of_backoff

TITLE = "Containers"


PULLING = ReasonKind(
    code="pulling",
    headline="Downloading its image",
    meaning="The replica's node is [pulling the image](reference/containers.md#pulls-and-digests).",
    states=("starting",),
    hint=NO_ACTION,
    next_steps={"starting": "starts when the image has been pulled"},
)

IMAGE_UNAVAILABLE = ReasonKind(
    code="image_unavailable",
    headline="Its image was not found",
    meaning="The registry does not know the [image](reference/containers.md#failures), or denies access.",
    states=("waiting", "backing_off", "stopping", "ended"),
    hint=(
        "check the reference, including its registry; for a private image, run `podman login` or `docker login` on "
        "every node as the daemon's user"
    ),
    next_steps={"waiting": end_of_backoff, "stopping": end_of_backoff},
)

PULL_FAILED = ReasonKind(
    code="pull_failed",
    headline="Its image could not be downloaded",
    meaning="The registry is unreachable, or the pull stalled.",
    states=("waiting", "backing_off", "stopping", "ended"),
    hint="check that the node can reach the registry",
    needs_admin=True,
    next_steps={"waiting": end_of_backoff, "stopping": end_of_backoff},
)

ENGINE_FAILED = ReasonKind(
    code="engine_failed",
    headline="The container engine has failed",
    meaning="podman or Docker failed or did not respond.",
    states=("waiting", "backing_off", "stopping", "ended"),
    hint="check the container engine on the node, for example with `podman info` or `docker info`",
    needs_admin=True,
    next_steps={"waiting": end_of_backoff, "stopping": end_of_backoff},
)

# A replica that its node refuses for one of these reasons gives up its resources (core/cluster/jobs/images.py).
IMAGE_FAILURES = codes_of(IMAGE_UNAVAILABLE, PULL_FAILED, ENGINE_FAILED, files.DISK_FULL)
