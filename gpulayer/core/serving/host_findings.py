"""Report which inference engines a host can run, and what the others lack. Pure."""

from collections.abc import Iterator

from gpulayer.core.serving.builds import builds_of
from gpulayer.core.serving.engines import BUILT_IN, Engine
from gpulayer.core.serving.families import Support
from gpulayer.core.serving.needs import obstacles_on
from gpulayer.core.serving.remedies import Blocked, nearest, problem_of, remedy_of, title_of
from gpulayer.model.nodes.finding import Finding
from gpulayer.model.nodes.node import Accelerator, Capabilities

# `serve` needs this engine for the usual model on a GPU. The others are optional.
_MAIN_ENGINE = "vllm"


def check_engines(has: Capabilities) -> Iterator[Finding]:
    """Yield a finding for each engine on each model of GPU, or on the CPU if the host has no GPU."""
    gpus = {each.model: each for each in has.accelerators if each.kind in ("cuda", "rocm") and not each.is_instance}
    devices: list[Accelerator | None] = [*gpus.values()] or [None]
    for device in devices:
        for engine in BUILT_IN.values():
            if (device.kind if device else "cpu") in engine.accelerators:
                yield from _check(engine, has, device)


def _check(engine: Engine, has: Capabilities, device: Accelerator | None) -> Iterator[Finding]:
    where = f"the {device.model}" if device else "the CPU"
    builds = builds_of(engine, device.kind if device else "cpu", has)
    judged = [Blocked(engine, each, obstacles_on(each, Support(), has, device)) for each in builds]
    if usable := next((each.build for each in judged if not each.obstacles), None):
        yield Finding("serve", "ok", f"{title_of(engine, usable)} can run on {where}")
    elif judged:
        blocked = nearest(judged)
        text = f"{engine.name} cannot run on {where}: {problem_of(blocked)}"
        yield Finding(
            "serve", "warning" if engine.name == _MAIN_ENGINE else "skipped", text, remedy_of(blocked) or None
        )
