"""Declare the reasons that concern a job's files, and the disk that holds them."""

from gpulayer.model.reasons.kind import BACK_TO_QUEUE, NO_ACTION, ReasonKind, end_of_backoff
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.units import format_bytes

TITLE = "Code, data and disk space"

_WHEN_ARRIVED = "starts when its files have arrived"

FETCHING = ReasonKind(
    code="fetching",
    headline="Fetching its files",
    meaning=(
        "A node is [fetching the replica's weights](reference/weights.md#how-they-reach-a-node), or "
        "installing its engine."
    ),
    states=("waiting", "starting", "job"),
    hint=NO_ACTION,
    next_steps={"waiting": "starts when its weights have arrived", "starting": _WHEN_ARRIVED},
)

BUNDLE_UNAVAILABLE = ReasonKind(
    code="bundle_unavailable",
    headline="Its code is not available",
    meaning="No reachable node has an intact copy of the [bundle](reference/code-and-data.md).",
    states=("starting", "backing_off", "stopping", "ended"),
    hint="start the nodes that are down, or upload the same files again with --bundle",
    next_steps={"starting": _WHEN_ARRIVED},
)

INPUTS_UNAVAILABLE = ReasonKind(
    code="inputs_unavailable",
    headline="Its inputs are not available",
    meaning="A path from `--after JOB:PATH`, or the directory of a requeued job, could not be copied.",
    states=("starting", "backing_off", "stopping", "ended"),
    hint="correct the path after --after, or start the node that has it; then run `RERUN`",
    next_steps={"starting": _WHEN_ARRIVED},
)

WEIGHTS_UNAVAILABLE = ReasonKind(
    code="weights_unavailable",
    headline="Its weights are not available",
    meaning="A transfer of [weights](reference/weights.md) has failed, and is retried.",
    states=("waiting", "assigned", "backing_off", "stopping", "ended", "job"),
    hint="`gpulayer model list` shows the transfers of weights",
    next_steps={"waiting": "starts when its weights have arrived", "assigned": BACK_TO_QUEUE},
)

DISK_FULL = ReasonKind(
    code="disk_full",
    headline="The node's disk is full",
    meaning="The node has no disk space for the run's files. The start is repeated as after `spawn_failed`.",
    states=("waiting", "backing_off", "stopping", "ended"),
    hint="free space in the node's data directory",
    needs_admin=True,
    next_steps={"waiting": end_of_backoff, "stopping": end_of_backoff},
)

SANDBOX_FULL = ReasonKind(
    code="sandbox_full",
    headline="It has used too much disk space",
    meaning=(
        "The replica's sandbox exceeded the owner's [limit](reference/owner-limits.md#disk-space), or "
        "was [filling the node's "
        "disk](reference/disk.md#a-replica-that-fills-the-disk)."
    ),
    states=("stopping", "ended"),
    hint="write large files to a volume, or reserve the space with --disk; see `gpulayer policy show`",
)


def sandbox_full(size_bytes: int, limit_bytes: int) -> Reason:
    text = f"its sandbox has {format_bytes(size_bytes)}, and its owner's limit is {format_bytes(limit_bytes)}"
    return SANDBOX_FULL.reason(text)


FILLING_DISK = ReasonKind(
    code="filling_disk",
    headline="It is filling the disk",
    meaning=(
        "The node is killing the replica, because it is filling the disk. The replica then moves, or ends as "
        "`sandbox_full`."
    ),
    states=("stopping", "ended"),
    hint="see what uses the disk with `gpulayer node status`, or reserve the space with --disk",
)


def filling_disk(size_bytes: int) -> Reason:
    text = f"its sandbox has grown to {format_bytes(size_bytes)}, and was about to fill the node's disk"
    return FILLING_DISK.reason(text)


SYNCING = ReasonKind(
    code="syncing",
    headline="Writing its results to disk",
    meaning="The replica exited with 0, and its results are being written to disk.",
    states=("stopping",),
    hint=NO_ACTION,
    next_steps={"stopping": "ends when its files are on disk"},
)

NOT_SYNCED = ReasonKind(
    code="not_synced",
    headline="Its results were not stored",
    meaning="The replica exited with 0, but the disk did not store its results.",
    states=("stopping", "ended"),
    hint="check the disk of its node with `dmesg`, and then run `RERUN`",
)

WRITING_RESULTS = SYNCING.reason("exited with 0; writing its results to disk")
