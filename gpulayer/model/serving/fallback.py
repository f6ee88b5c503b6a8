"""Choose what a served model runs next, after its engine has failed its first start. Pure.

A plan records the other builds that suit its GPU, so a fallback needs neither the request nor the hub. Each step uses
up the portable backend or one of those builds, which bounds their number. A small model that is planned with
conda-forge's llama.cpp has the builds for a CPU as its last ones.
"""

import hashlib
from typing import NamedTuple

from msgspec.structs import replace

from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.serving.plan_record import VARIABLE, Builds, OtherBuild, WithoutGpus, record_in

# A planned command is `sh -c SCRIPT ENGINE ARGUMENT…`.
_ENGINE = 3
_FIRST_ARGUMENT = 4
# By the code of the failure.
_STEPS_TO_INSTALL = {
    "install_failed": "let the node reach PyPI and conda-forge, with HTTPS_PROXY or mirrors under [env]",
    "disk_full": "free 3 GiB of disk on the node",
    "storage_failed": "repair the node's disk",
}


class BuildFault(NamedTuple):
    text: str
    """It quotes no output, so every user may read it."""
    is_of_kernel: bool = False
    """Another backend of the same build may do without that kernel."""
    is_of_compiler: bool = False
    """The host's C compiler is at fault, which all wheels need."""
    is_of_conda_forge: bool = False
    """The channel's older builds would fail too, and only a build for a CPU is left."""
    step: str = ""
    """The remedy, if another build for the GPU is not the easiest one."""


class Fallback(NamedTuple):
    spec: JobSpec
    title: str
    hint: str = ""


def install_fault(code: str, text: str) -> BuildFault | None:
    """Return the fault for a failed installation from conda-forge, or None if the failure may pass."""
    if code not in _STEPS_TO_INSTALL:
        return None
    return BuildFault(text, is_of_conda_forge=True, step=_STEPS_TO_INSTALL[code])


def digest_of(spec: JobSpec) -> str:
    return hashlib.sha256(ascii((spec.argv, spec.image, spec.setup)).encode()).hexdigest()[:16]


def builds_in(spec: JobSpec) -> Builds | None:
    """Return the plan's builds, unless a user has chosen another command, image or setup since."""
    record = record_in(dict(spec.env))
    builds = None if record is None else record.builds
    is_planned = builds is not None and builds.digest == digest_of(spec) and len(spec.argv) > _ENGINE
    return builds if is_planned else None


def has_portable_backend(spec: JobSpec, builds: Builds) -> bool:
    return bool(builds.backend) and builds.backend[0] in spec.argv


def fallback_for(spec: JobSpec, fault: BuildFault) -> Fallback | None:
    """Return None if nothing is left to try. Raises InvalidRequest if the record was edited into an invalid job."""
    if (builds := builds_in(spec)) is None:
        return None
    builds = replace(builds, has_fallen_back=True)
    if fault.is_of_kernel and builds.backend and not has_portable_backend(spec, builds):
        argv = (*spec.argv[:_FIRST_ARGUMENT], *builds.backend, *spec.argv[_FIRST_ARGUMENT:])
        return Fallback(_recorded(replace(spec, argv=argv), builds), " ".join(builds.backend[:2]))
    left = tuple(each for each in builds.others if each.without_gpus is not None or not fault.is_of_conda_forge)
    if fault.is_of_compiler and builds.environment:
        left = tuple(each for each in left if not each.environment)
    if not left:
        return None
    other = left[0]
    after = replace(builds, title=other.title, environment=other.environment, others=left[1:])
    spec = _recorded(_with_build(spec, builds, other), after)
    if other.without_gpus is None:
        return Fallback(spec, other.title)
    step = fault.step or other.without_gpus.step
    hint = f"to use the GPU: {step}. Then cancel this job, and serve the model again"
    return Fallback(_on_cpu(spec, other.without_gpus), f"{other.title} on the CPU", hint)


def other_build(
    spec: JobSpec, title: str, environment: str, user_arguments: int, without_gpus: WithoutGpus | None = None
) -> OtherBuild:
    needs = spec.requirements
    return OtherBuild(
        title=title,
        command=spec.argv[: len(spec.argv) - user_arguments],
        environment=environment,
        image=needs.image,
        is_installed=spec.argv[_ENGINE] in dict(needs.labels),
        cuda=needs.cuda,
        capability=needs.compute_capability,
        software=needs.software,
        without_gpus=without_gpus,
    )


def _with_build(spec: JobSpec, builds: Builds, other: OtherBuild) -> JobSpec:
    weights = [each for each in spec.requirements.weights if each != builds.environment]
    if other.environment:
        weights.insert(builds.parts, other.environment)
    labels = dict(spec.requirements.labels)
    labels.pop(spec.argv[_ENGINE], None)
    if other.is_installed:
        labels[spec.argv[_ENGINE]] = "installed"
    needs = replace(
        spec.requirements,
        weights=tuple(weights),
        labels=tuple(sorted(labels.items())),
        image=other.image,
        cuda=other.cuda,
        compute_capability=other.capability,
        software=other.software,
    )
    of_user = spec.argv[len(spec.argv) - builds.user_arguments :]
    return replace(spec, argv=(*other.command, *of_user), requirements=needs, image_pin=None)


def _on_cpu(spec: JobSpec, plan: WithoutGpus) -> JobSpec:
    needs = replace(spec.requirements, accelerator=None, gpus_milli=0, gpu_memory_mib=0, memory_mib=plan.memory_mib)
    env = dict(spec.env)
    record = record_in(env)
    assert record is not None
    given = None if record.given is None else replace(record.given, chosen=plan.chosen)
    env[VARIABLE] = replace(record, scaling=plan.scaling, given=given).encoded()
    spec = replace(spec, requirements=needs, env=tuple(env.items()))
    if not spec.is_autoscaled or plan.max_replicas is None:
        return spec
    max_replicas = max(plan.max_replicas, spec.min_replicas or 0, spec.replicas)
    return replace(spec, max_replicas=max_replicas, target_concurrency=plan.target_concurrency)


def _recorded(spec: JobSpec, builds: Builds) -> JobSpec:
    env = dict(spec.env)
    record = record_in(env)
    assert record is not None
    env[VARIABLE] = replace(record, builds=replace(builds, digest=digest_of(spec))).encoded()
    return replace(spec, env=tuple(env.items()))
