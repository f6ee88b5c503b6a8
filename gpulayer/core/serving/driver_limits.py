"""Tell where a build of vLLM needs a newer driver than its CUDA version suggests. Pure.

Both limits concern Blackwell cards. For example, an RTX 5090 with driver 580 runs vLLM 0.36.0, but not for an AWQ
model. tests/null_gpu/starts.json records which starts fail, and the gate holds these rules against that file.

A limit only changes the order of the builds, and adds a note. It refuses nothing.
"""

import re
from collections.abc import Sequence

from gpulayer.core.serving.backends import PTX_CUDA
from gpulayer.core.serving.builds import Build
from gpulayer.core.serving.choice import Chosen
from gpulayer.core.serving.environments import VLLM_CUDA_12
from gpulayer.core.serving.needs import driver_remedy
from gpulayer.core.serving.remedies import title_of
from gpulayer.model.nodes.node import Capabilities
from gpulayer.model.serving.model_facts import ModelFacts
from gpulayer.model.versions import accepts

# Triton 3.7 assembles for Blackwell with CUDA 13.1, whose code a driver for CUDA 12 refuses. Its assembler for the
# older cards is that of CUDA 12.8, and Triton adapts its PTX to either (backends/nvidia/compiler.py). The environment's
# programs must be first on the PATH.
USE_OTHER_ASSEMBLER = (
    'export TRITON_PTXAS_BLACKWELL_PATH="${TRITON_PTXAS_BLACKWELL_PATH-'
    '$(echo "${PATH%%:*}"/../lib/python3*/site-packages/triton/backends/nvidia/bin/ptxas)}"; '
)
_KNOWN_TO_OTHER_ASSEMBLER = ("10.0", "12.0")
_BLACKWELL_ASSEMBLER_CUDA = "13.0"
_BLACKWELL = ("10.", "12.")
_INTEGER_METHODS = ("awq", "gptq", "auto-round")
_CHOOSES_KERNELS = re.compile(r"--(?:(?:linear|moe)[-_]backend|kernel[-_]config)")


def lacks_quantized_kernels(choice: Chosen, facts: ModelFacts, has: Capabilities, arguments: Sequence[str]) -> bool:
    """Marlin repacks these weights with kernels that a Blackwell card gets only as PTX, which is too new here."""
    build = choice.build
    if build.source not in ("wheels", "image") or build.version not in PTX_CUDA:
        return False
    if any(map(_CHOOSES_KERNELS.match, arguments)):
        return False
    capability = choice.size.hardware.compute_capability
    return _is_older(has, PTX_CUDA[build.version]) and _uses_marlin(build, facts, capability)


def _uses_marlin(build: Build, facts: ModelFacts, capability: str) -> bool:
    """The order of vLLM's choices is in model_executor/kernels/linear and model_executor/layers/fused_moe/oracle."""
    has_integers = facts.quantization in _INTEGER_METHODS or facts.number_format == "pack-quantized"
    is_rtx_50 = capability.startswith("12.")
    # The image has FlashInfer's kernels for the other cases, and a newer libcuda for a data-centre card.
    if build.source == "image":
        return is_rtx_50 and has_integers
    if facts.quantization == "mxfp4":  # a B200 takes Triton's kernels for gpt-oss
        return is_rtx_50
    has_scaled_blocks = facts.number_format.startswith(("mxfp4", "mxfp8"))
    return capability.startswith(_BLACKWELL) and (has_integers or has_scaled_blocks)


def uses_other_assembler(choice: Chosen, has: Capabilities) -> bool:
    return _lacks_assembler(choice, has) and choice.size.hardware.compute_capability in _KNOWN_TO_OTHER_ASSEMBLER


def _lacks_assembler(choice: Chosen, has: Capabilities) -> bool:
    is_blackwell = choice.size.hardware.compute_capability.startswith(_BLACKWELL)
    return choice.build.origin == VLLM_CUDA_12 and is_blackwell and _is_older(has, _BLACKWELL_ASSEMBLER_CUDA)


def _is_older(has: Capabilities, cuda: str) -> bool:
    """Return False if the driver's version is unknown."""
    served = dict(has.drivers).get("cuda", "")
    return bool(served) and not accepts(f">={cuda}", served)


def notes_on_driver(first: Chosen, preferred: Chosen, lacking: Sequence[Chosen], has: Capabilities) -> list[str]:
    """Name the driver that lifts a limit.

    `preferred` would be first without any limit. `lacking` are the builds that lack the kernels for the weights.
    """
    if named := next((each for each in (first, preferred) if each in lacking), None):
        title = title_of(named.engine, named.build)
        outcome = "so the start will probably fail" if named is first else "so it is tried last"
        problem = f"with this driver, {title} cannot load its kernels for this quantization, {outcome}"
        # The newest release has the newest PTX, so its driver suits them all.
        return [f"{problem}. On {first.node}, {driver_remedy(PTX_CUDA['0.36.0'], has)}"]
    if _lacks_assembler(first, has):
        outcome = "so an older one is tried" if uses_other_assembler(first, has) else "so the start will probably fail"
        problem = f"this driver cannot load the code of Triton's assembler for this GPU, {outcome}"
        return [f"{problem}. On {first.node}, {driver_remedy(_BLACKWELL_ASSEMBLER_CUDA, has)}"]
    return []
