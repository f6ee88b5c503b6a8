"""The Python environments of the built-in engines and of notebooks, by the name of their env:// reference.

A node installs a reference once, so other contents need another name. Jobs keep these names, so a row stays for as
long as a release that planned it may have left a job behind.
"""

import re
from collections.abc import Mapping
from typing import NamedTuple

# The room that a node makes for vLLM with PyTorch and CUDA's libraries, and an estimate of the least that stays.
EXPECTED_BYTES = 12 * 2**30
LEAST_BYTES = 8 * 2**30


class Environment(NamedTuple):
    """How a node installs one reference."""

    lock: str = ""
    """The file in runtime/weights/locks that has the version of every dependency. Without one, they are resolved."""
    packages: tuple[str, ...] = ()
    """Replaces those in the reference's name."""
    torch_backend: str = ""
    """The variant of PyTorch, as uv names it, if it is not the one on the package index."""
    own_index: str = ""
    """Where the engine's makers publish a variant that the package index lacks."""
    expected_bytes: int = EXPECTED_BYTES
    """The disk space that a node frees before it installs."""


VLLM = "vllm[audio]==0.36.0"
# A reference cannot spell the version 0.32.0+cu129, so it names the toolkit that this build brings.
VLLM_CUDA_12 = "vllm[audio]==0.32.0,cuda-toolkit==12.9"
SGLANG = "sglang==1.0.1"
# One environment serves all engines that run on a CPU. The last three packages read images, audio and uploads.
TRANSFORMERS = (
    "transformers[serving]==5.27.1,sentence-transformers==6.3.0,torch==2.13.0,"
    "pillow==13.0.0,av==18.1.1,python-multipart==0.0.37"
)
# For `gpulayer notebook`. Progress bars need ipywidgets in the server too, and `%pip` needs pip.
JUPYTERLAB = "jupyterlab==4.7.0,ipywidgets==8.1.9,pip==26.3.1"
# Stored jobs may still name these.
EARLIER_VLLM = "vllm==0.36.0"
EARLIER_TRANSFORMERS = "transformers[serving]==5.27.1,sentence-transformers==6.3.0,torch==2.13.0"

ENVIRONMENTS: Mapping[str, Environment] = {
    VLLM: Environment(lock="vllm.txt"),
    VLLM_CUDA_12: Environment(
        packages=("vllm[audio]==0.32.0+cu129", "torch==2.13.0"),
        torch_backend="cu129",
        own_index="https://wheels.vllm.ai/0.32.0/cu129",
    ),
    SGLANG: Environment(),
    TRANSFORMERS: Environment(lock="transformers.txt"),
    JUPYTERLAB: Environment(lock="jupyterlab.txt", expected_bytes=2**29),
    EARLIER_VLLM: Environment(lock="vllm.txt"),
    EARLIER_TRANSFORMERS: Environment(lock="transformers.txt"),
}


def name_for(engine: str, version: str) -> str:
    """Return the name of the reference for a version that a user has chosen. It has no lock."""
    of_both = [package for package in TRANSFORMERS.split(",") if "transformers" not in package]
    packages = {
        "vllm": [f"vllm[audio]=={version}"],
        "sglang": [f"sglang=={version}"],
        "transformers": [f"transformers[serving]=={version}", *of_both],
        "sentence-transformers": [f"sentence-transformers=={version}", *of_both],
    }
    return ",".join(packages[engine])


def is_for_embeddings(name: str) -> bool:
    """Return whether a new plan may run embedding_server.py from this environment."""
    return name == TRANSFORMERS or name.startswith("sentence-transformers==")


def needs_headers(name: str) -> bool:
    """Return whether an environment needs Python.h, because its engine's Triton compiles a C extension."""
    return name.startswith(("vllm==", "vllm[", "sglang==", "sglang["))


def packages_of(name: str) -> tuple[str, ...]:
    """Return the requirements for the name of an env:// reference."""
    known = ENVIRONMENTS.get(name, Environment())
    # A comma also separates the extras in brackets.
    return known.packages or tuple(re.split(r",(?![^[]*\])", name))
