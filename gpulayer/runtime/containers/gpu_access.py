"""Find out why a container engine cannot pass NVIDIA GPUs. Blocks briefly."""

import os
import shutil
from collections.abc import Iterator, Sequence

from gpulayer.model.nodes.finding import Finding
from gpulayer.runtime.containers import cdi
from gpulayer.runtime.containers.commands import Engine

_DOCKER_HOOKS = ("nvidia-container-runtime-hook", "nvidia-cdi-hook")


def gpu_problems(engine: Engine, version: str, uuids: Sequence[str]) -> Iterator[Finding]:
    """Yield nothing if containers can use all these GPUs. Docker's features must have been detected."""
    if engine.kind == "docker":
        # dockerd looks for the hook on its own PATH, which is usually the default one.
        path = os.pathsep.join((engine.env.get("PATH", ""), os.defpath))
        has_hook = any(shutil.which(each, path=path) for each in _DOCKER_HOOKS)
        if not has_hook and not engine.has_cdi_for(uuids):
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
