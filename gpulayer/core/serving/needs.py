"""Compare what a build of an engine needs with what a node reports. Pure.

One rule decides both the plan and the job: a need is checked, and then carried by the job, if the node reports that
kind of fact. A declared GPU may have no compute capability, and a node reports its software only after a while.
"""

from collections.abc import Iterable, Iterator, Mapping
from enum import IntEnum
from typing import NamedTuple

from gpulayer.core.serving.builds import Build
from gpulayer.core.serving.families import Support
from gpulayer.model.nodes.node import Accelerator, Capabilities
from gpulayer.model.nodes.software import (
    CONTAINER_GPUS,
    CUDA_COMPAT,
    GLIBC,
    IN_CONTAINER,
    IN_WSL,
    VULKAN_AMD,
    VULKAN_NVIDIA,
    Software,
)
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
    capability_below: str = ""

    @property
    def capability_range(self) -> str:
        lowest = self.capability and f">={self.capability}"
        return f"{lowest},<{self.capability_below}" if self.capability_below else lowest


class Effort(IntEnum):
    """How much a change to a node asks of its owner."""

    PACKAGE = 2
    CONTAINERS = 3
    DRIVER = 4
    DISTRIBUTION = 5
    # A container or WSL cannot have it.
    ANOTHER_KIND_OF_HOST = 6


class Obstacle(NamedTuple):
    problem: str
    """Completes "the build …", such as `needs CUDA 13.0, and the driver serves 12.4`."""
    remedy: str = ""
    """What can be changed on the node. Empty if nothing can."""
    effort: Effort = Effort.PACKAGE


def needs_on(build: Build, support: Support, has: Capabilities, device: Accelerator | None) -> Needs:
    """`device` is None for the CPU."""
    software = build.software if has.software is not None else ()
    if device is None or device.kind != "cuda":
        return Needs(software=software)
    cuda = build.cuda if "cuda" in dict(has.drivers) else ""
    capability = _highest((build.capability, support.capability)) if device.compute_capability else ""
    return Needs(cuda, capability, software, capability and build.capability_below)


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
    if needs.capability_below and _reaches(device.compute_capability, needs.capability_below):
        yield Obstacle(f"has no machine code for compute capability {device.compute_capability}")
    if not needs.cuda:
        return
    is_blackwell = _reaches(device.compute_capability, _BLACKWELL_CAPABILITY)
    wanted = _highest((needs.cuda, _BLACKWELL_CUDA if is_blackwell else ""))
    served = dict(has.drivers)["cuda"]
    if not _reaches(served, wanted):
        problem = f"needs CUDA {wanted}, and the driver serves {served}"
        yield Obstacle(problem, driver_remedy(wanted, has), Effort.DRIVER)


def driver_remedy(cuda: str, has: Capabilities) -> str:
    """Return how a node gets a driver that serves this CUDA version."""
    driver = f"{_DRIVERS[cuda]} or newer" if cuda in _DRIVERS else f"one that serves CUDA {cuda}"
    reported = dict(has.software or ())
    if IN_WSL in reported:
        return f"upgrade Windows's NVIDIA driver to {driver}"
    if IN_CONTAINER in reported:
        return f"upgrade the NVIDIA driver to {driver} outside the container, or rent a host that has it"
    return f"upgrade the NVIDIA driver to {driver}"


def _glibc_obstacle(needed: Software, reported: Mapping[str, str]) -> Obstacle:
    problem = f"needs glibc {needed.least}, and the host has {reported.get(GLIBC, 'none')}"
    if IN_WSL in reported:
        return Obstacle(problem, "use a newer distribution (wsl --install Ubuntu-24.04)", Effort.CONTAINERS)
    if IN_CONTAINER in reported:
        return Obstacle(problem, "start the container from an image with Ubuntu 24.04", Effort.CONTAINERS)
    return Obstacle(problem, needed.remedy, Effort.DISTRIBUTION)


def _software_obstacles(needs: Needs, build: Build, has: Capabilities) -> Iterator[Obstacle]:
    reported = dict(has.software or ())
    if build.needs_report and has.software is None:
        yield Obstacle("has not reported its software yet", "repeat the command in a few seconds")
    if build.source == "image" and has.containers is None and IN_CONTAINER in reported:
        yield Obstacle("needs a container engine, and the node is a container", effort=Effort.ANOTHER_KIND_OF_HOST)
    elif build.source == "image" and has.containers is None:
        yield Obstacle("needs a container engine", _NO_CONTAINERS, Effort.CONTAINERS)
    elif build.source == "image" and has.containers is not None and has.containers.error:
        engine = has.containers.engine
        yield Obstacle(f"needs {engine}, which is unusable: {has.containers.error}", f"repair {engine}")
    # NVIDIA's library must match the driver, which is outside. WSL has a driver for neither vendor.
    unobtainable = {IN_CONTAINER: (VULKAN_NVIDIA,), IN_WSL: (VULKAN_NVIDIA, VULKAN_AMD)}
    for each in needs.software:
        if each.is_in(reported):
            continue
        if each.name == CUDA_COMPAT:  # the same image without this need is a build of its own
            yield Obstacle("needs a data-centre or workstation GPU")
        elif each.name == CONTAINER_GPUS:
            yield Obstacle("needs GPUs in containers", each.remedy, Effort.CONTAINERS)
        elif each.name == GLIBC:
            yield _glibc_obstacle(each, reported)
        elif any(each.name in names for kind, names in unobtainable.items() if kind in reported):
            yield Obstacle(f"needs {each}, which this kind of host lacks", effort=Effort.ANOTHER_KIND_OF_HOST)
        else:
            yield Obstacle(f"needs {each}", each.remedy)


def _reaches(version: str, least: str) -> bool:
    return accepts(f">={least}", version)


def _highest(versions: Iterable[str]) -> str:
    return max(filter(None, versions), key=lambda each: [int(part) for part in each.split(".")], default="")
