"""Compare what a build of an engine needs with what a node reports. Pure.

One rule decides both the plan and the job: a need is checked, and then carried by the job, if the node reports that
kind of fact. A declared GPU may have no compute capability, and a node of an earlier release reports no software.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from gpulayer.core.serving.builds import Build
from gpulayer.core.serving.families import Support
from gpulayer.model.nodes.node import Accelerator, Capabilities
from gpulayer.model.nodes.software import CONTAINER_GPUS, CUDA_COMPAT, GLIBC, Software
from gpulayer.model.versions import accepts

# The first driver that serves each CUDA version.
_DRIVERS: Mapping[str, int] = {
    "12.0": 525,
    "12.2": 535,
    "12.4": 550,
    "12.8": 570,
    "12.9": 575,
    "13.0": 580,
    "13.2": 595,
    "13.5": 620,
}
# No kernel for Blackwell loads on an earlier driver.
_BLACKWELL_CAPABILITY, _BLACKWELL_CUDA = "10.0", "12.8"
_NO_CONTAINERS = "install Docker or podman"


class Needs(NamedTuple):
    """What the job requires of every node, so that its build runs there."""

    cuda: str = ""
    capability: str = ""
    software: tuple[Software, ...] = ()


class Obstacle(NamedTuple):
    problem: str
    """Completes "the build …", such as `needs CUDA 13.0, and the driver serves 12.4`."""
    remedy: str = ""
    """What can be changed on the node. Empty if nothing can."""


def needs_on(build: Build, support: Support, has: Capabilities, device: Accelerator | None) -> Needs:
    """`device` is None for the CPU."""
    software = build.software if has.software is not None else ()
    if device is None or device.kind != "cuda":
        return Needs(software=software)
    cuda = build.cuda if "cuda" in dict(has.drivers) else ""
    capability = _highest((build.capability, support.capability)) if device.compute_capability else ""
    return Needs(cuda, capability, software)


def obstacles_on(build: Build, support: Support, has: Capabilities, device: Accelerator | None) -> list[Obstacle]:
    """Return why the build cannot run the model on this device, or nothing if it can."""
    needs = needs_on(build, support, has, device)
    found = [Obstacle(support.lacks)] if support.lacks else []
    if device is not None and device.kind == "cuda":
        found += _gpu_obstacles(needs, build, support, has, device)
    if device is not None and build.backend == "Vulkan":
        found += _vulkan_obstacles(has, device)
    found += _software_obstacles(needs, build, has)
    return found


def _vulkan_obstacles(has: Capabilities, device: Accelerator) -> Iterator[Obstacle]:
    if device.is_instance:
        yield Obstacle("does not run on a MIG instance")
    if device.kind == "rocm" and sum(other.kind == "rocm" for other in has.accelerators) > 1:
        yield Obstacle("cannot tell several AMD GPUs apart")


def _gpu_obstacles(
    needs: Needs, build: Build, support: Support, has: Capabilities, device: Accelerator
) -> Iterator[Obstacle]:
    if needs.capability and not _reaches(device.compute_capability, needs.capability):
        is_for_model = _reaches(device.compute_capability, build.capability or "0")
        cause = f" for {support.capability_reason}" if is_for_model and support.capability_reason else ""
        yield Obstacle(
            f"needs compute capability {needs.capability}{cause}, and the GPU has {device.compute_capability}"
        )
    if not needs.cuda:
        return
    is_blackwell = _reaches(device.compute_capability, _BLACKWELL_CAPABILITY)
    wanted = _highest((needs.cuda, _BLACKWELL_CUDA if is_blackwell else ""))
    served = dict(has.drivers)["cuda"]
    if not _reaches(served, wanted):
        driver = f"{_DRIVERS[wanted]} or newer" if wanted in _DRIVERS else f"one that serves CUDA {wanted}"
        yield Obstacle(f"needs CUDA {wanted}, and the driver serves {served}", f"upgrade the NVIDIA driver to {driver}")


def _software_obstacles(needs: Needs, build: Build, has: Capabilities) -> Iterator[Obstacle]:
    if build.needs_report and has.software is None:
        yield Obstacle("needs gpulayer 0.4.0 on every node", "upgrade gpulayer, there and on all other nodes")
    if build.source == "image" and has.containers is None:
        yield Obstacle("needs a container engine", _NO_CONTAINERS)
    elif build.source == "image" and has.containers is not None and has.containers.error:
        engine = has.containers.engine
        yield Obstacle(f"needs {engine}, which is unusable: {has.containers.error}", f"repair {engine}")
    reported = dict(has.software or ())
    for each in needs.software:
        if each.is_in(reported):
            continue
        if each.name == CUDA_COMPAT:  # the same image without this need is a build of its own
            yield Obstacle("needs a data-centre or workstation GPU")
        elif each.name == CONTAINER_GPUS:
            yield Obstacle("needs GPUs in containers", each.remedy)
        elif each.name == GLIBC:
            yield Obstacle(f"needs glibc {each.least}, and the host has {reported.get(GLIBC, 'none')}", each.remedy)
        else:
            yield Obstacle(f"needs {each}", each.remedy)


def _reaches(version: str, least: str) -> bool:
    return accepts(f">={least}", version)


def _highest(versions: Iterable[str]) -> str:
    return max(filter(None, versions), key=lambda each: [int(part) for part in each.split(".")], default="")
