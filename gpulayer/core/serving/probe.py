"""Plan the batch job that tests a model's engine on a GPU before the model is downloaded. Pure; runs on the leader.

The probe runs as the model would, with its owner, account, variables and image. Its name stands for the build, the card
and the driver, so a probe that has succeeded is also the record of that result.
"""

import hashlib
from collections.abc import Mapping, Sequence
from importlib.resources import files
from typing import NamedTuple

from msgspec.structs import replace

from gpulayer.core.placement.cluster.allowed_nodes import is_allowed
from gpulayer.core.placement.fitting.fit import Choice, Free, fit, suits
from gpulayer.core.serving.driver_limits import USE_OTHER_ASSEMBLER
from gpulayer.model.ids import NodeId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.requirements import Requirements
from gpulayer.model.nodes.node import Node
from gpulayer.model.scheduling.guests import tenure_of
from gpulayer.model.serving.plan_record import VARIABLE, Builds, engine_of
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.trees.weights import key_of
from gpulayer.model.units import MILLI

RUN_SECONDS_MAX = 300.0
# Public names only. vLLM imports its libraries when LLM is first used.
_IMPORTS: Mapping[str, str] = {"vllm": "from vllm import LLM", "sglang": "import sglang"}
_KERNEL = 'import torch; float(torch.ones(8, device="cuda").sum())'
# An environment has its interpreter beside the engine's program, and an image may have it elsewhere.
_FIND_PYTHON = (
    'PATH="${GPULAYER_WEIGHTS:+$GPULAYER_WEIGHTS/bin:}$PATH"; '
    'PATH="$(dirname "$(readlink -f "$(command -v "$0")")"):$PATH"; '
)
_SCRIPT = _FIND_PYTHON + 'exec python3 -c "$1"'
# The program travels as an argument, because the node may run a release that lacks it.
_STEPS_WITH_TRITON = 'python3 -c "$1" && printf %s "$2" >kernel.py && exec python3 kernel.py'


class Probe(NamedTuple):
    spec: JobSpec
    node: Node
    covers_all_nodes: bool
    """Every node that could run the model has the same cards, driver and software."""


def probe_for(state: ClusterState, job: Job, builds: Builds, free: Mapping[NodeId, Free]) -> Probe | None:
    """Return None if the download need not wait. `free` has the room of the nodes that take work."""
    engine = engine_of(job.spec) or ""
    needs = replace(job.spec.requirements, weights=())
    able = [node for node in state.nodes.values() if is_allowed(state, job.spec, job.owner, node)]
    able = [node for node in able if suits(needs, node)]
    model = key_of(job.spec.requirements.weights[0])
    if engine not in _IMPORTS or any(model in node.capabilities.weights for node in able):
        return None
    # A probe displaces nothing, and a model that must wait for a GPU is best downloaded meanwhile.
    ready = [node for node in able if node.id in free and isinstance(fit(needs, node, free[node.id]), Choice)]
    ready = [node for node in ready if _can_probe(node, engine, needs)]
    if not ready:
        return None
    ready.sort(key=lambda each: (key_of(builds.environment) not in each.capabilities.weights, each.name))
    node = min(ready, key=lambda each: tenure_of(state, job, each.name))
    spec = _spec_of(job.spec, builds, engine, node)
    if any(each.outcome and each.outcome.result == "succeeded" for each in probes_like(state, spec, job.owner)):
        return None
    if engine in dict(needs.labels):  # each host has an installation of its own
        return Probe(spec, node, covers_all_nodes=len(able) == 1)
    return Probe(spec, node, covers_all_nodes=all(_kind_of(each) == _kind_of(node) for each in able))


def command_for(engine: str, *, tests_triton: bool = False, preparation: str = "") -> tuple[str, ...]:
    first_step = f"{_IMPORTS[engine]}; {_KERNEL}"
    if not tests_triton:
        return "sh", "-c", _SCRIPT, engine, first_step
    program = files("gpulayer.probes").joinpath("triton_kernel.py").read_text(encoding="utf-8")
    return "sh", "-c", _FIND_PYTHON + preparation + _STEPS_WITH_TRITON, engine, first_step, program


def probes_like(state: ClusterState, spec: JobSpec, owner: str) -> Sequence[Job]:
    return [job for job in state.jobs.values() if job.name == spec.name and job.owner == owner]


def _can_probe(node: Node, engine: str, needs: Requirements) -> bool:
    has = node.capabilities
    # An installed program without a version is a wrapper, whose interpreter is unknown.
    is_wrapper = engine in dict(needs.labels) and engine not in dict(has.software or ())
    return not is_wrapper and all(each.source != "declared" for each in has.accelerators)


def _kind_of(node: Node) -> object:
    has = node.capabilities
    return sorted({each.model for each in has.accelerators}), has.drivers, has.software


def _spec_of(model: JobSpec, builds: Builds, engine: str, node: Node) -> JobSpec:
    # Only wheels depend on the host's compiler. The success of an earlier probe without that step does not count.
    tests_triton = engine == "vllm" and bool(builds.environment)
    tested = f"{builds.title} with Triton" if tests_triton else builds.title
    digest = hashlib.sha256(repr((tested, _kind_of(node))).encode()).hexdigest()[:10]
    environments = tuple(each for each in model.requirements.weights if each == builds.environment)
    has_other_assembler = any(USE_OTHER_ASSEMBLER in word for word in model.argv)
    preparation = USE_OTHER_ASSEMBLER if has_other_assembler else ""
    return JobSpec(
        kind="batch",
        name=f"probe-{engine}-{digest}",
        argv=command_for(engine, tests_triton=tests_triton, preparation=preparation),
        requirements=replace(
            model.requirements, gpus_milli=min(MILLI, model.requirements.gpus_milli), weights=environments
        ),
        env=tuple(each for each in model.env if each[0] != VARIABLE),
        node=node.name,
        gpu_ids=model.gpu_ids,
        pull=model.pull,
        needs_account=model.needs_account,
        port=False,
        restart="never",
        retry_max_attempts=0,
        priority=0,
        preemptible=True,
        timeout_seconds=RUN_SECONDS_MAX,
        stop_signal="KILL",
    )
