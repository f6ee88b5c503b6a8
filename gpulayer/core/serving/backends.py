"""Choose vLLM's portable attention backend where its default cannot run. Pure.

Triton brings its own assembler, so its kernels need neither a CUDA toolkit nor a driver that compiles PTX.
"""

import re
from collections.abc import Mapping, Sequence

from gpulayer.core.serving.builds import Build
from gpulayer.core.serving.engines import BUILT_IN, Engine
from gpulayer.model.serving.model_facts import ModelFacts
from gpulayer.model.versions import accepts

# The CUDA version that each release's PTX needs. tests/real_vllm/test_kernels.py reads the first from the wheel.
PTX_CUDA: Mapping[str, str] = {"0.36.0": "13.2", "0.32.0": "12.9"}
_CHOOSES_BACKEND = re.compile(r"--attention[-_](?:backend|config)|-ac\b|--config(?:=|$)")


def portable_backend(engine: Engine, build: Build, facts: ModelFacts, arguments: Sequence[str]) -> tuple[str, ...]:
    """Return the arguments that select it, or none if the user's `arguments` may select a backend."""
    if engine is not BUILT_IN["vllm"] or build.kind != "cuda" or any(map(_CHOOSES_BACKEND.match, arguments)):
        return ()
    is_latent = facts.shape is not None and facts.shape.latent > 0
    for_images = ("--mm-encoder-attn-backend", "TRITON_ATTN") if facts.has_vision else ()
    return "--attention-backend", "TRITON_MLA" if is_latent else "TRITON_ATTN", *for_images


def lacks_default_backend(build: Build, capability: str, served_cuda: str) -> bool:
    if build.source not in ("wheels", "image") or build.version not in PTX_CUDA:
        return False
    # These cards default to FlashInfer, whose kernels only the image has.
    if capability.startswith("10."):
        return build.source == "wheels"
    # These default to FlashAttention 2, which vLLM has for them only as PTX.
    return capability.startswith("12.") and not accepts(f">={PTX_CUDA[build.version]}", served_cuda)
