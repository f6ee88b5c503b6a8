"""Decide which models start through runtime/weights/vllm_start.py, which imports vLLM once instead of twice. Pure.

The node changes the command as it starts the run. The job keeps its plan, so a stored model needs no update, and can
still run on a node of the previous release.
"""

import shlex

from gpulayer.core.serving.environments import EARLIER_VLLM, VLLM
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.serving.plan_record import engine_of

# vllm_start.py names modules of this release, with which tests/null_gpu has run it.
_ENVIRONMENTS = (f"env://{VLLM}", f"env://{EARLIER_VLLM}")
_PLANNED = "exec vllm serve "
METHOD_VARIABLE = "VLLM_WORKER_MULTIPROC_METHOD"


def may_fork(spec: JobSpec, *, gpus: int) -> bool:
    """Return whether a replica with this many GPUs is a model that `serve` has planned with our wheels of vLLM."""
    has_wheels = spec.image is None and any(each in _ENVIRONMENTS for each in spec.requirements.weights)
    if not has_wheels or gpus != 1 or spec.has_groups or spec.kind != "service" or not spec.port:
        return False
    is_planned = spec.argv[:2] == ("sh", "-c") and _PLANNED in "".join(spec.argv[2:3])
    return is_planned and engine_of(spec) == "vllm"


def may_be_prepared(spec: JobSpec) -> bool:
    """Return whether it can sleep, and always starts in an empty directory, whose files no import could miss."""
    has_files = bool(spec.bundle or spec.setup or spec.workdir or spec.reuse or spec.stateful)
    return spec.min_replicas == 0 and not has_files


def forking_argv(spec: JobSpec, program: str) -> list[str]:
    """Return the command with the path of vllm_start.py. The script has put the engine's Python first on its PATH."""
    shell, option, script, *arguments = spec.argv
    return [shell, option, script.replace(_PLANNED, f"exec python {shlex.quote(program)} serve ", 1), *arguments]
