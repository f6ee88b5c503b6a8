"""Check the container engine for `gpulayer doctor`. Its problems are warnings, because containers are optional."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator, Sequence

import trio

from gpulayer.model.finding import Finding
from gpulayer.runtime.containers import cdi
from gpulayer.runtime.containers.choice import working_client
from gpulayer.runtime.containers.client import EngineClient, EngineFailed, find_engine
from gpulayer.runtime.containers.commands import Engine, needs_group
from gpulayer.runtime.containers.settings import EngineSettings

_DOCKER_HOOKS = ("nvidia-container-runtime-hook", "nvidia-cdi-hook")


def check_engine(
    settings: EngineSettings, nvidia_uuids: Sequence[str], amd_files: Sequence[str] = ()
) -> Iterator[Finding]:
    """Yield nothing if the host has no engine. `amd_files` are the device files of the AMD GPUs."""
    if (engine := find_engine(settings, os.environ, owner="")) is None:
        return

    async def uuids() -> Sequence[str]:
        return nvidia_uuids

    client = trio.run(working_client, EngineClient(engine, settings.timeout_seconds), settings, os.environ, uuids)
    try:
        trio.run(client.images)
        trio.run(client.detect_features)
        yield Finding("engine", "ok", f"{client.engine.kind} {(version := trio.run(client.version))}")
    except EngineFailed as error:
        hint = f'repair {client.engine.kind} for the daemon\'s user, or set engine = "off" in [containers]'
        yield Finding("engine", "warning", f"--image cannot be used: {error}", hint)
        return
    if not client.engine.has_init:
        yield Finding("engine", "warning", "a container's command runs as its pid 1", "install the package catatonit")
    if client.engine.kind == "docker" and not os.geteuid() and (closed := list(filter(needs_group, amd_files))):
        text = f"with Docker, a job that has an account cannot use the GPUs, because {closed[0]} needs a group"
        yield Finding("engine", "warning", text, "install podman, or give these files the mode 0666 with a udev rule")
    if nvidia_uuids:
        yield from _check_nvidia(client.engine, version, nvidia_uuids)


def _check_nvidia(engine: Engine, version: str, uuids: Sequence[str]) -> Iterator[Finding]:
    if engine.kind == "docker":
        if not engine.has_cdi_for(uuids) and not any(map(shutil.which, _DOCKER_HOOKS)):
            yield Finding("engine", "warning", "containers cannot use the GPUs", "install the NVIDIA Container Toolkit")
        return
    texts = cdi.specifications(cdi.DIRECTORIES)
    if missing := cdi.unnamed(texts, uuids):
        hint = f"install the NVIDIA Container Toolkit, and run: {cdi.GENERATE}"
        yield Finding(
            "engine", "warning", f"no CDI specification names {missing[0]}, so containers cannot use it", hint
        )
    if cdi.unreadable(texts, uuids, engine.kind, version):
        text = f"podman {version} cannot read a CDI specification with additionalGids, so containers get no GPU"
        yield Finding("engine", "warning", text, f"install podman 5.1, or run: {cdi.GENERATE} {cdi.WITHOUT_GROUPS}")
