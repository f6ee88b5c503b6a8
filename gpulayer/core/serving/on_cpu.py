"""Plan how a model that has been sized for GPUs would run on a CPU while it waits for them. Pure."""

from gpulayer.core.serving.engines import BUILT_IN, Engine
from gpulayer.core.serving.memory import Load, need_of
from gpulayer.core.serving.size import MIB, Size
from gpulayer.core.serving.trial import CPU_CONTEXT, FRACTION, LONG_CONTEXT
from gpulayer.core.serving.wishes import Wishes
from gpulayer.model.serving.model_facts import ModelFacts
from gpulayer.model.serving.plan_record import CpuSize, OnCpu

# Memory bandwidth limits a CPU. At this size, a desktop generates 4 to 10 tokens per second.
TOKEN_BYTES_MAX = 6 * 10**9
# The part of a mixture's weights that is in its experts.
_EXPERTS_PART = 0.9


def plan_on_cpu(facts: ModelFacts, engine: Engine, size: Size, wishes: Wishes) -> OnCpu | None:
    """Return None if the user has chosen the GPUs, or if a CPU would be too slow."""
    if engine is not BUILT_IN["llama.cpp"] or wishes.gpus_milli is not None or size.context is None:
        return None
    if not size.gpus_milli or bytes_per_token(facts) > TOKEN_BYTES_MAX:
        return None
    load = Load(sequences=1, batch_tokens=size.batch_tokens, keeps_whole_windows=wishes.keeps_whole_windows)
    need = need_of(facts, engine, 0, element_bytes=wishes.element_bytes, load=load)
    contexts = {wishes.context or min(size.context, LONG_CONTEXT), min(size.context, CPU_CONTEXT)}
    sizes = tuple(
        CpuSize(context=context, memory_mib=int(need.total(context) / FRACTION) // MIB + 1)
        for context in sorted(contexts, reverse=True)
    )
    return OnCpu(instead_of_gpus_milli=size.gpus_milli, sizes=sizes)


def bytes_per_token(facts: ModelFacts) -> int:
    """Estimate how much of the weights is read to generate one token."""
    unused_experts = 0.0 if facts.shape is None else 1 - facts.shape.active_experts_part
    return int(facts.weight_bytes * (1 - _EXPERTS_PART * unused_experts))
