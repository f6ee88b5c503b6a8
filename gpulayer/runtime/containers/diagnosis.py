"""Check the container engine for `gpulayer doctor`. Its problems are warnings, because containers are optional."""

import os
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import trio

from gpulayer.model.jobs.image import Containers
from gpulayer.model.nodes.finding import Finding
from gpulayer.runtime.containers.choice import should_work, working_client
from gpulayer.runtime.containers.client import EngineClient, EngineFailed, find_engine
from gpulayer.runtime.containers.commands import Engine, needs_group
from gpulayer.runtime.containers.gpu_access import gpu_problems
from gpulayer.runtime.containers.settings import EngineSettings


class EngineCheck(NamedTuple):
    findings: list[Finding]
    containers: Containers | None = None
    """As a node would report it."""
    passes_gpus: bool = False


def check_engine(settings: EngineSettings, nvidia_uuids: Sequence[str], amd_files: Sequence[str] = ()) -> EngineCheck:
    """There are no findings if the host has no engine. `amd_files` are the device files of the AMD GPUs."""
    if (engine := find_engine(settings, os.environ, owner="")) is None:
        return EngineCheck([])

    async def uuids() -> Sequence[str]:
        return nvidia_uuids

    client = trio.run(working_client, EngineClient(engine, settings.timeout_seconds), settings, os.environ, uuids)
    try:
        trio.run(client.images)
        trio.run(client.detect_features)
        version = trio.run(client.version)
    except EngineFailed as error:
        hint = f'repair {client.engine.kind} for the daemon\'s user, or set engine = "off" in [containers]'
        failed = Finding(
            "engine", "warning" if should_work(settings) else "skipped", f"--image cannot be used: {error}", hint
        )
        return EngineCheck([failed], Containers(engine=client.engine.kind, error=str(error)))
    of_gpus = list(gpu_problems(client.engine, version, nvidia_uuids)) if nvidia_uuids else []
    findings = [
        Finding("engine", "ok", f"{client.engine.kind} {version}"),
        *_warnings(client.engine, amd_files),
        *of_gpus,
    ]
    return EngineCheck(findings, Containers(engine=client.engine.kind, version=version), passes_gpus=not of_gpus)


def _warnings(engine: Engine, amd_files: Sequence[str]) -> Iterator[Finding]:
    if not engine.has_init:
        yield Finding("engine", "warning", "a container's command runs as its pid 1", "install the package catatonit")
    if engine.kind == "docker" and not os.geteuid() and (closed := list(filter(needs_group, amd_files))):
        text = f"with Docker, a job that has an account cannot use the GPUs, because {closed[0]} needs a group"
        yield Finding("engine", "warning", text, "install podman, or give these files the mode 0666 with a udev rule")
