"""Declare the reasons that concern a replica's GPUs."""

from collections.abc import Sequence

from gpulayer.model.nodes.inventory import CONFIRM_SECONDS
from gpulayer.model.reasons.kind import BACK_TO_QUEUE, NO_ACTION, ReasonKind
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.units import format_duration

TITLE = "GPUs"

_GPUS_SHOWN = 5
_WHEN_CONFIRMED_FREE = f"continues when its GPUs are confirmed free, within {format_duration(CONFIRM_SECONDS)}"

DEVICE_UNAVAILABLE = ReasonKind(
    code="device_unavailable",
    headline="Its GPU is not available",
    meaning="The replica's assigned GPU is unhealthy or in use.",
    states=("assigned",),
    hint="`gpulayer status` shows which jobs hold the GPUs",
    next_steps={"assigned": BACK_TO_QUEUE},
)

DEVICE_UNHEALTHY = ReasonKind(
    code="device_unhealthy",
    headline="Its GPU is unhealthy",
    meaning="The replica's GPU is unhealthy.",
    states=("warning",),
    hint=(
        "if the job is stuck, cancel and resubmit it to get another GPU; run `gpulayer resources detect` on the node "
        "to diagnose this one"
    ),
)

DEVICE_LOST = ReasonKind(
    code="device_lost",
    headline="Its GPU has failed",
    meaning="The replica's GPU failed.",
    states=("stopping", "ended"),
    hint=(
        "run `gpulayer resources detect` on the node to diagnose the GPU; with --retry-max-attempts, a batch job "
        "starts again after a GPU failure"
    ),
)


def device_lost(gpu: str, *, node: str, fault: str) -> Reason:
    return DEVICE_LOST.reason(f"{gpu} on {node} failed: {fault}")


GPU_BROKEN = ReasonKind(
    code="gpu_broken",
    headline="Failed on a broken GPU",
    meaning="The replica failed, and its GPU then [failed a test](operate/testing-gpus.md#automatic-tests).",
    states=("backing_off", "stopping", "ended", "warning"),
    hint="that GPU takes no work until it passes the test; if the job has ended, `RERUN` gets another GPU",
)

DEVICES_NOT_CLEAR = ReasonKind(
    code="devices_not_clear",
    headline="Waiting until its GPUs are free",
    meaning="The GPU driver still lists a process of the replica.",
    states=("starting", "stopping"),
    hint=NO_ACTION,
    next_steps={"starting": _WHEN_CONFIRMED_FREE, "stopping": _WHEN_CONFIRMED_FREE},
)


def devices_not_clear(text: str) -> Reason:
    return DEVICES_NOT_CLEAR.reason(
        f"all processes have exited, but {text}",
        hint="after 30 s, the GPU is marked unhealthy and the replica is released",
    )


GPU_SHARED = ReasonKind(
    code="gpu_shared",
    headline="Another process uses its GPU",
    meaning="A [foreign process](reference/gpus.md#foreign-processes) uses the replica's GPU.",
    states=("warning",),
    hint="the job has only the memory that is left; if it needs more, ask that process's owner to stop it",
)


def gpu_shared(gpu: str, process: str) -> Reason:
    return GPU_SHARED.reason(f"{gpu} is shared with a process outside this job: {process}")


GPU_NOT_HELD = ReasonKind(
    code="gpu_not_held",
    headline="Using a GPU that is not its own",
    meaning="The replica uses a GPU that is not assigned to it.",
    states=("warning",),
    hint="remove whatever overrides CUDA_VISIBLE_DEVICES; `gpulayer audit` lists the processes",
)


def gpus_not_held(replica: str, gpus: Sequence[str]) -> Reason:
    """Return the warning for a replica, such as `train.0`, that has processes on these GPUs without holding them."""
    more = f" and {len(gpus) - _GPUS_SHOWN} more" if len(gpus) > _GPUS_SHOWN else ""
    return GPU_NOT_HELD.reason(
        f"{replica} uses {', '.join(gpus[:_GPUS_SHOWN])}{more}, which it does not hold",
        hint="remove whatever overrides CUDA_VISIBLE_DEVICES, such as `deepspeed --num_gpus`; `gpulayer audit` lists "
        "the processes",
    )


NO_GPU_INDEX = ReasonKind(
    code="no_gpu_index",
    headline="GPU numbers are not available",
    meaning=(
        "The job needs GPU numbers instead of UUIDs, but the node [cannot be sure which number means which "
        "GPU](reference/environment.md#when-an-index-is-provable)."
    ),
    states=("backing_off", "stopping", "ended", "warning"),
    hint="use --gpu-ids uuid if the program accepts UUIDs",
)

GPU_UUID_REJECTED = ReasonKind(
    code="gpu_uuid_rejected",
    headline="Its program needs GPU numbers",
    meaning="The program parsed a GPU UUID as a number.",
    states=("warning",),
    hint="the program needs numeric GPU ids: use --gpu-ids index",
)


UUID_REJECTED = GPU_UUID_REJECTED.reason(
    "the program tried to parse a GPU UUID in CUDA_VISIBLE_DEVICES as a number",
    hint="the program needs numeric GPU ids: use --gpu-ids index",
)


DRIVER_TOO_OLD = ReasonKind(
    code="driver_too_old",
    headline="The GPU driver is too old",
    meaning=(
        "PyTorch is [too new for the NVIDIA driver](operate/testing-gpus.md#automatic-tests), and cannot use the GPU."
    ),
    states=("warning",),
    hint="upgrade the node's NVIDIA driver, or install a PyTorch for an older CUDA version",
)
