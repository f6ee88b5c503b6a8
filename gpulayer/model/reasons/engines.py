"""Declare the reasons that concern the build of a model's engine."""

from gpulayer.model.reasons.kind import ReasonKind
from gpulayer.model.reasons.reason import Reason

TITLE = "Inference engines"


GPU_UNUSED = ReasonKind(
    code="gpu_unused",
    headline="Running on the CPU instead of the GPU",
    meaning="llama.cpp runs on the CPU instead of the GPU.",
    states=("warning",),
    hint="install a llama-server that is built for this GPU, or serve it with --engine llama.cpp:image",
)


def running_on_cpu(*, hint: str) -> Reason:
    return GPU_UNUSED.reason("llama.cpp has found no usable GPU, and runs on the CPU", hint=hint)


SLOW_CPU_BUILD = ReasonKind(
    code="slow_cpu_build",
    headline="Its engine is slow on this CPU",
    meaning="This llama-server was built without the vector instructions that the CPU offers.",
    states=("warning",),
    hint="install one of llama.cpp's own releases",
)


def built_without(instructions: str, *, hint: str) -> Reason:
    text = f"llama-server was built without {instructions}, which this CPU has, so it can be several times slower"
    return SLOW_CPU_BUILD.reason(text, hint=hint)


BUILD_REPLACED = ReasonKind(
    code="build_replaced",
    headline="Running with another build of its engine",
    meaning="The model runs with another build or backend.",
    states=("warning",),
    hint="nothing needs to be done; to try the first choice again, cancel the job and serve the model",
)

BUILD_FAILED = ReasonKind(
    code="build_failed",
    headline="No build of its engine works",
    meaning="No [build of the engine](reference/engines.md#if-a-build-does-not-start) passed its probe.",
    states=("stopping", "ended", "job"),
    hint="choose another build with --engine or --image",
)
