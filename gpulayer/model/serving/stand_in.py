"""Describe a stand-in: the job that serves a GGUF model on a CPU while the model waits for a GPU. Pure.

It is a job of its own, so the model keeps its place in the queue. core/leader/serving/stand_ins.py starts and ends it.
"""

from functools import lru_cache

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.model.ids import JobId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.serving.fallback import builds_in
from gpulayer.model.serving.gateway import EXPOSED_MAX
from gpulayer.model.serving.plan_record import VARIABLE, CpuSize

_SUFFIX = "-on-cpu"
_NAME_CHARACTERS_MAX = 63
# With the highest score, the kernel kills this process before any other when memory runs out.
_AS_LEAST_IMPORTANT = 'echo 1000 >/proc/self/oom_score_adj && exec nice -n 10 "$@"'
# As in a plan for a CPU, llama.cpp keeps no old prompts in memory.
_VARIABLES = {"LLAMA_ARG_CACHE_RAM": "0", "LLAMA_ARG_CTX_CHECKPOINTS": "2", "LLAMA_ARG_N_GPU_LAYERS": "0"}


class StandIn(Struct, frozen=True, kw_only=True):
    """A model's stand-in, or why it cannot have one for now."""

    since_utc: float
    revision: int
    """Of the model."""
    job: JobId | None = None
    problem: str = ""


@lru_cache(maxsize=EXPOSED_MAX)
def cpu_sizes_of(model: JobSpec) -> tuple[CpuSize, ...]:
    """Return the sizes that the model's stand-in can have, the best first. A model without any stays on GPUs."""
    builds = builds_in(model)
    if builds is None or builds.on_cpu is None or model.is_at_most_once:
        return ()
    has_planned_gpus = model.requirements.gpus_milli == builds.on_cpu.instead_of_gpus_milli
    return builds.on_cpu.sizes if has_planned_gpus else ()


def stand_in_spec(model: JobSpec, size: CpuSize, *, node: str, threads: int) -> JobSpec:
    """Return the job that runs the model's own command without a GPU, and that any other job may preempt."""
    # These come last, and so override the plan's and the user's.
    arguments = ["--device", "none", "--gpu-layers", "0", "--no-warmup", "--threads", str(threads)]
    arguments += ["--parallel", "1", "--ctx-size", str(size.context)]
    needs = replace(
        model.requirements,
        accelerator=None,
        gpus_milli=0,
        gpu_models=(),
        gpu_memory_mib=0,
        vendor=None,
        compute_capability="",
        driver="",
        cuda="",
        rocm="",
        cpus_milli=0,
        memory_mib=size.memory_mib,
        memory_limit_mib=None,
        exclusive=False,
    )
    env = {name: value for name, value in model.env if name != VARIABLE}
    return JobSpec(
        kind="service",
        name=model.name[: _NAME_CHARACTERS_MAX - len(_SUFFIX)] + _SUFFIX,
        argv=("sh", "-c", _AS_LEAST_IMPORTANT, "llama.cpp", *model.argv, *arguments),
        requirements=needs,
        env=tuple((env | _VARIABLES).items()),
        secrets=model.secrets,
        env_with_secrets=model.env_with_secrets,
        workdir=model.workdir,
        bundle=model.bundle,
        image_pin=model.image_pin,
        needs_account=model.needs_account,
        check=model.check,
        node=node,
        restart="never",
        priority=0,
        preemptible=True,
        stop_signal="KILL",
        drain_timeout_seconds=model.drain_seconds,
    )
