"""Choose what a served model runs next, after its engine has failed its first start. Pure.

A plan records the other builds that suit its GPU, so a fallback needs neither the request nor the hub. Each step uses
up the portable backend or one of those builds, which bounds their number.
"""

from __future__ import annotations

import hashlib
from typing import NamedTuple

from msgspec.structs import replace

from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.serving.plan_record import VARIABLE, Builds, OtherBuild, record_in

BUILD_FAILED = "build_failed"
BUILD_REPLACED = "build_replaced"
# A planned command is `sh -c SCRIPT ENGINE ARGUMENT…`.
_ENGINE = 3
_FIRST_ARGUMENT = 4


class BuildFault(NamedTuple):
    text: str
    """It quotes no output, so every user may read it."""
    is_of_kernel: bool = False
    """Another backend of the same build may do without that kernel."""


class Fallback(NamedTuple):
    spec: JobSpec
    title: str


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
    if not builds.others:
        return None
    other = builds.others[0]
    after = replace(builds, title=other.title, environment=other.environment, others=builds.others[1:])
    return Fallback(_recorded(_with_build(spec, builds, other), after), other.title)


def other_build(spec: JobSpec, title: str, environment: str, user_arguments: int) -> OtherBuild:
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


def _recorded(spec: JobSpec, builds: Builds) -> JobSpec:
    env = dict(spec.env)
    record = record_in(env)
    assert record is not None
    env[VARIABLE] = replace(record, builds=replace(builds, digest=digest_of(spec))).encoded()
    return replace(spec, env=tuple(env.items()))
