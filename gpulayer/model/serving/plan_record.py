"""What the job of a served model remembers about its plan, so that `serve` can be repeated. Pure.

The record is a variable in the job's environment. It thus belongs to the revision, survives every path that a
specification takes (a job file, an export, an update), and needs no feature level.
"""

from collections.abc import Mapping
from typing import Any

import msgspec
from msgspec import Struct

from gpulayer.model.jobs.job import JobSpec

VARIABLE = "SERVE_PLAN"
# An adapter NAME that is served without naming its base model gets that as NAME-base.
BASE_SUFFIX = "-base"


class WithoutGpus(Struct, frozen=True, kw_only=True):
    """What else changes if a model falls back from its GPUs to a CPU."""

    step: str
    """The change to the node that would give the model another build for its GPU."""
    memory_mib: int
    max_replicas: int | None
    target_concurrency: int | None
    scaling: dict[str, Any]
    """Replaces `PlanRecord.scaling`."""
    chosen: dict[str, Any] = {}
    """Replaces `Given.chosen`, so that an update does not mistake the CPU for the user's choice."""


class OtherBuild(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The parts of a job that depend on the build of its engine."""

    title: str
    command: tuple[str, ...]
    """Without the user's arguments."""
    environment: str = ""
    """The env:// reference."""
    image: str | None = None
    is_installed: bool = False
    cuda: str = ""
    capability: str = ""
    software: str | None = None
    without_gpus: WithoutGpus | None = None


class CpuSize(Struct, frozen=True, kw_only=True):
    context: int
    memory_mib: int


class OnCpu(Struct, frozen=True, kw_only=True):
    """How a model runs while it waits for its GPUs (stand_in.py)."""

    instead_of_gpus_milli: int
    """The plan's choice. A job with another number has the user's."""
    sizes: tuple[CpuSize, ...]


class Builds(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The build that a job has, and its replacements (fallback.py)."""

    title: str
    environment: str = ""
    digest: str
    """Of the command and the image. It no longer matches once a user has changed them."""
    parts: int
    """How many of the job's weights are the model and its adapters. The environment follows them."""
    user_arguments: int = 0
    backend: tuple[str, ...] = ()
    """The arguments that select the portable backend. Empty if there is none, or if the user has chosen one."""
    others: tuple[OtherBuild, ...] = ()
    has_fallen_back: bool = False
    on_cpu: OnCpu | None = None


class Given(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What tells a user's settings from the plan's choices (wire/api/model_settings.py)."""

    inputs: dict[str, Any] | None = None
    """The request's engine, families and adapters. None if they are too large."""
    chosen: dict[str, Any] = {}
    """The job's first values of the options that a plan chooses. Any other value is that of a later update."""
    named: dict[str, Any] = {}
    """The request's values of those options."""
    adapters: tuple[str, ...] = ()
    # The plan's own arguments, variables and health check.
    planned_arguments: tuple[str, ...] = ()
    env: dict[str, str] = {}
    check: dict[str, Any] = {}
    # Digests of the model's name or path, of a local model's description, and of the planned script.
    source: str = ""
    facts: str = ""
    script: str = ""


class PlanRecord(Struct, frozen=True, kw_only=True, omit_defaults=True):
    request: str
    """The digest of everything in the request that can change the processes."""
    model: str
    engine: str
    task: str
    sources: tuple[str, ...]
    """The model and its adapters on the hub, as REPOSITORY@REVISION with the revision that the request named."""
    scaling: dict[str, Any]
    """The plan's own autoscaling options, which apply again once a request stops overriding them."""
    builds: Builds | None = None
    """Set for a built-in engine on GPUs and for llama.cpp, unless the user's options provide it."""
    given: Given | None = None
    """An old record has none."""
    waiting: dict[str, Any] | None = None
    """In a placeholder: the request, which is planned once another job has produced its files."""

    def encoded(self) -> str:
        return msgspec.json.encode(self).decode()


def record_in(env: Mapping[str, str]) -> PlanRecord | None:
    try:
        return msgspec.json.decode(env.get(VARIABLE, ""), type=PlanRecord)
    except msgspec.DecodeError, RecursionError:
        return None


def waiting_request(spec: JobSpec) -> dict[str, Any] | None:
    record = record_in(dict(spec.env))
    return None if record is None or spec.kind != "service" else record.waiting


def engine_of(spec: JobSpec) -> str | None:
    """Return the name of the engine with which `serve` has planned a job, if it has."""
    env = dict(spec.env)
    if (record := record_in(env)) is not None:
        return record.engine
    # The oldest models have no record, so they are known by their form. The script's $0 is the engine's name.
    has_planned_command = spec.argv[:2] == ("sh", "-c") and len(spec.argv) >= 4 and spec.argv[2].endswith(' "$@"')
    return spec.argv[3] if has_planned_command and "HF_HUB_OFFLINE" in env else None
