"""The Python environments of the built-in engines, by the name of their env:// reference.

Jobs keep these names, so a row stays for as long as a release that planned it may have left a job behind.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple


class Environment(NamedTuple):
    """How a node installs one reference."""

    packages: tuple[str, ...]
    lock: str = ""
    """The file in runtime/weights/locks that has the version of every dependency. Without one, they are resolved."""
    torch_backend: str = ""
    """The variant of PyTorch, as uv names it, if it is not the one on the package index."""
    index: str = ""
    """Where its makers publish a variant that the package index lacks."""


VLLM = "vllm==0.36.0"
# A reference cannot spell the version 0.32.0+cu129, so it names the toolkit that this build brings.
VLLM_CUDA_12 = "vllm==0.32.0,cuda-toolkit==12.9"
SGLANG = "sglang==1.0.1"
# One environment serves both engines that run anywhere.
TRANSFORMERS = "transformers[serving]==5.27.1,sentence-transformers==6.3.0,torch==2.13.0"

ENVIRONMENTS: Mapping[str, Environment] = {
    VLLM: Environment(("vllm==0.36.0",)),
    VLLM_CUDA_12: Environment(
        ("vllm==0.32.0+cu129", "torch==2.13.0"), torch_backend="cu129", index="https://wheels.vllm.ai/0.32.0/cu129"
    ),
    SGLANG: Environment(("sglang==1.0.1",)),
    TRANSFORMERS: Environment(("transformers[serving]==5.27.1", "sentence-transformers==6.3.0", "torch==2.13.0")),
}
