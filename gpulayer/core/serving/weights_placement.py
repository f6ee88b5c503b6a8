"""Estimate how the user's arguments change the weights that GPUs hold, and the host memory for the rest. Pure."""

from gpulayer.core.serving.engines import Engine
from gpulayer.core.serving.memory import GIB
from gpulayer.core.serving.wishes import Wishes
from gpulayer.model.serving.model_facts import ModelFacts

# Of the weights of a mixture of experts. It ranges from about 0.85 to 0.97, and each side assumes its worse end.
_EXPERTS_LEAST, _EXPERTS_MOST = 0.85, 1.0
# The engine's own processes, for each GPU.
_POOL_PROGRAM_BYTES, _CONTEXT_PROGRAM_BYTES = 6 * GIB, 2 * GIB


def bytes_on_gpus(facts: ModelFacts, wishes: Wishes, gpus: int) -> int:
    """Return what remains of the files for all of a replica's GPUs, or for the CPU if `gpus` is 0."""
    loaded = _loaded_bytes(facts, wishes)
    return loaded - _offloaded_bytes(facts, wishes, gpus, _EXPERTS_LEAST) if gpus else loaded


def bytes_on_host(facts: ModelFacts, wishes: Wishes, gpus: int) -> int:
    """Return the weights that a node with this many GPUs keeps in host memory, because the user says so."""
    return _offloaded_bytes(facts, wishes, gpus, _EXPERTS_MOST)


def reservation_for(weights: int, engine: Engine, gpus: int) -> int:
    """Return the host memory of a replica that keeps these weights there. It is also the replica's limit."""
    if engine.memory == "pool":
        # PyTorch rounds each block of pinned memory up to a power of two.
        return 2 * weights + gpus * _POOL_PROGRAM_BYTES
    return weights + gpus * _CONTEXT_PROGRAM_BYTES


def _loaded_bytes(facts: ModelFacts, wishes: Wishes) -> int:
    if facts.quantization or facts.format == "gguf" or facts.shape is None:
        return facts.weight_bytes
    # The embeddings of the input and of the output are not quantized.
    shape = facts.shape
    embeddings = 2 * 2 * shape.vocabulary * shape.heads * shape.head_dim
    kept = min(embeddings, facts.weight_bytes) if wishes.weight_bits < 16 else 0
    return kept + int((facts.weight_bytes - kept) * wishes.weight_bits / 16)


def _offloaded_bytes(facts: ModelFacts, wishes: Wishes, gpus: int, experts_part: float) -> int:
    if (offload := wishes.offload) is None:
        return 0
    loaded = _loaded_bytes(facts, wishes)
    shape = facts.shape
    part = 0.0
    if shape is not None and offload.gpu_layers is not None:
        part += max(0, 1 - offload.gpu_layers / shape.layers)
    if shape is not None and shape.has_experts:
        # llama.cpp takes both from the first layers, so they overlap.
        part += experts_part * max(0, min(1, offload.expert_layers / shape.layers) - part)
    return min(loaded, int(loaded * part) + gpus * offload.bytes_per_gpu)
