"""Choose between podman and Docker for `engine = "auto"`."""

import os
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress

from msgspec.structs import replace

from gpulayer.runtime.containers import cdi
from gpulayer.runtime.containers.client import EngineClient, EngineFailed, find_engine
from gpulayer.runtime.containers.settings import EngineSettings


def should_work(settings: EngineSettings) -> bool:
    """Return whether an unusable engine is a fault. Many hosts have one that ordinary accounts may not use."""
    return settings.engine != "auto" or os.geteuid() == 0


async def working_client(
    first: EngineClient,
    settings: EngineSettings,
    environ: Mapping[str, str],
    nvidia_uuids: Callable[[], Awaitable[Sequence[str]]],
) -> EngineClient:
    """Return podman's client, `first`, unless only Docker can pass the GPUs. A node stays where its containers are."""
    if settings.engine != "auto" or first.engine.kind != "podman":
        return first
    other = find_engine(replace(settings, engine="docker"), environ, first.engine.owner)
    if other is None or not other.path.startswith("/"):
        return first
    docker = EngineClient(other, settings.timeout_seconds)
    with suppress(EngineFailed):
        if await first.own_containers():
            return first
        if await docker.own_containers():
            return docker
        texts = cdi.specifications(cdi.DIRECTORIES)
        if texts and cdi.unreadable(texts, await nvidia_uuids(), "podman", await first.version()):
            await docker.version()  # raises if it is rootless
            return docker
    return first
