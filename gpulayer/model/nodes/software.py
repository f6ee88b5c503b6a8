"""The software that a node reports and that a job can require, such as `glibc>=2.34,compiler`. Pure."""

import re
from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import NamedTuple

from gpulayer.model.nodes.node import Accelerator
from gpulayer.model.versions import accepts

GLIBC = "glibc"
COMPILER = "compiler"
"""gcc or clang, with the C library's headers."""
PYTHON_HEADERS = "python-headers"
"""Python.h, of the interpreter from which the node creates vLLM's or SGLang's environment. It may download one."""
HEADERS_BY_DOWNLOAD = ""
"""Their version, if the node's own Python has none, and the download is only expected to work."""
UV = "uv"
"""The installer of environments, which the single executable does not bring."""
CONTAINER_GPUS = "container-gpus"
"""The container engine can pass the node's GPUs."""
CUDA_COMPAT = "cuda-compat"
"""All its NVIDIA GPUs can run an image whose CUDA is newer than the driver's. GeForce cards cannot."""
X64 = "x64"
ARM64 = "arm64"
OPENMP = "libgomp"
OPENSSL = "libssl3"
VULKAN = "vulkan"
"""The loader. Each vendor has its own driver."""
VULKAN_NVIDIA = "vulkan-nvidia"
VULKAN_AMD = "vulkan-amd"
PORT_FILTER = "port-filter"
"""The daemon can close a port with nftables."""
IN_CONTAINER = "in-container"
IN_WSL = "in-wsl"
"""These two tell which changes to the node are possible, and so which advice."""

_CONSUMER_CARD = re.compile(r"geforce|titan|\b[gr]tx ?[1-9]0[5-9]0", re.IGNORECASE)
_TERM = r"[a-z][a-z0-9.-]{0,39}(?:>=[0-9]{1,9}(?:\.[0-9]{1,9}){0,3})?"
SOFTWARE_PATTERN = rf"{_TERM}(?:,{_TERM}){{0,15}}"

_REMEDIES: Mapping[str, str] = {
    GLIBC: "upgrade the distribution",
    COMPILER: "install gcc (apt install gcc libc6-dev, or dnf install gcc)",
    PYTHON_HEADERS: "install Python's headers (apt install python3-dev, or dnf install python3-devel)",
    UV: "install uv",
    PORT_FILTER: "run the daemon as root, with nftables installed",
    CONTAINER_GPUS: "install the NVIDIA Container Toolkit",
    CUDA_COMPAT: "upgrade the NVIDIA driver",
    OPENMP: "install libgomp.so.1 (apt install libgomp1; without root, see docs/reference/engines.md)",
    OPENSSL: "install OpenSSL 3 (apt install libssl3, or dnf install openssl-libs)",
    VULKAN: "install Vulkan's loader (apt install libvulkan1; without root, see docs/reference/engines.md)",
    VULKAN_NVIDIA: "install the driver's Vulkan library (libnvidia-gl-VERSION on Ubuntu, nvidia-vulkan-icd on Debian)",
    VULKAN_AMD: "install the package mesa-vulkan-drivers",
}


class Software(NamedTuple):
    """One required piece of software."""

    name: str
    least: str = ""
    """The lowest version. Empty accepts any."""

    def __str__(self) -> str:
        return f"{self.name}>={self.least}" if self.least else self.name

    def is_in(self, reported: Mapping[str, str]) -> bool:
        return self.name in reported and (not self.least or accepts(f">={self.least}", reported[self.name]))

    @property
    def remedy(self) -> str:
        """What the administrator of a node that lacks it can do. Empty for a name that no node reports."""
        return _REMEDIES.get(self.name, "")


@lru_cache(maxsize=1024)
def parse_software(text: str) -> tuple[Software, ...]:
    """`text` is empty or matches SOFTWARE_PATTERN."""
    return tuple(Software(*term.split(">=")) for term in text.split(",") if term)


def format_software(needed: Iterable[Software]) -> str:
    return ",".join(dict.fromkeys(map(str, needed)))


def software_of_node(
    on_host: Mapping[str, str], devices: Iterable[Accelerator], *, containers_pass_gpus: bool
) -> tuple[tuple[str, str], ...]:
    """Return `Capabilities.software`: what was detected on the host, and what follows from its NVIDIA GPUs."""
    found = dict(on_host)
    models = [each.model for each in devices if each.kind == "cuda"]
    if models and containers_pass_gpus:
        found[CONTAINER_GPUS] = ""
    if models and not any(_CONSUMER_CARD.search(each) for each in models):
        found[CUDA_COMPAT] = ""
    return tuple(sorted(found.items()))
