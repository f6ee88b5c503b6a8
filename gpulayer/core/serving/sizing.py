"""Choose the smallest allocation on which a model serves well, and its context length. Pure.

The estimate decides the GPUs. It is the engine's limit only where the engine cannot measure: on a share of a GPU, on a
CPU, and if it allocates whole contexts. What the user has chosen runs even if the estimate says that it cannot.
"""

from collections.abc import Iterator
from dataclasses import replace

from gpulayer.core.serving.engines import Engine
from gpulayer.core.serving.memory import can_split
from gpulayer.core.serving.size import MIB, Hardware, Size
from gpulayer.core.serving.trial import FRACTION, SHORTEST_CONTEXT, Trial
from gpulayer.core.serving.weights_placement import bytes_on_host
from gpulayer.core.serving.wishes import Wishes
from gpulayer.model.serving.model_facts import ModelFacts
from gpulayer.model.units import MILLI

__all__ = [
    "FRACTION",
    "MIB",
    "SHORTEST_CONTEXT",
    "Hardware",
    "Size",
    "Wishes",
    "cost_of",
    "fits_own_context",
    "forced_size",
    "sizes_on",
]

SHARES_MILLI = (125, 250, 500)


def sizes_on(hardware: Hardware, facts: ModelFacts, engine: Engine, wishes: Wishes, nodes: int = 1) -> Iterator[Size]:
    """Yield each allocation that fits on this many nodes with that hardware."""
    for trial in _trials(hardware, facts, engine, wishes, nodes):
        size = trial.fitting()
        if size is None and trial.can_be_tight:
            size = replace(trial, is_tight=True).fitting()
        if size is not None:
            yield size


def forced_size(hardware: Hardware, facts: ModelFacts, engine: Engine, wishes: Wishes, nodes: int = 1) -> Size | None:
    """Return the size for a model that fits nowhere by the estimate, or None if it should be refused."""
    trials = list(_trials(hardware, facts, engine, wishes, nodes))
    if not trials:
        return None
    trial = trials[-1]  # the most GPUs
    if (spilled := trial.spilled()) is not None:
        return spilled
    # A choice about the cache cannot help weights that are too large.
    holds_weights = trial.need.weights < trial.usable_bytes
    chose_cache = bool(wishes.context or wishes.cache_bytes or wishes.fraction)
    if wishes.gpus_milli is None and not wishes.savings and not (chose_cache and holds_weights):
        return None
    # Every byte may count, unless an option saves an amount that is unknown here.
    return replace(trial, is_tight=trial.can_be_tight and not wishes.savings).forced()


def fits_own_context(facts: ModelFacts, engine: Engine, size: Size) -> bool:
    """Whether the engine is left to cut the context, so that an error of the estimate cannot fail its start."""
    return bool(engine.fitted_context and size.gpus_milli) and facts.task in ("chat", "completion")


def cost_of(size: Size) -> tuple[int, ...]:
    """Order sizes: the fewest nodes and GPUs, and the least memory, among those that serve equally well."""
    desktop_mib = size.hardware.deducted_mib
    memory = size.gpus_milli * (size.hardware.memory_mib + desktop_mib)
    return size.rank, size.excess_bytes, size.nodes, max(size.gpus_milli, MILLI), memory, desktop_mib


def _trials(hardware: Hardware, facts: ModelFacts, engine: Engine, wishes: Wishes, nodes: int) -> Iterator[Trial]:
    """Yield the allocations among which the engine can divide the model, the smallest first."""
    whole = range(MILLI, (hardware.most_gpus(nodes) + 1) * MILLI, MILLI)
    if hardware.kind == "cpu":
        allocations = [] if wishes.gpus_milli else [0]
    elif wishes.gpus_milli is not None:
        allocations = [wishes.gpus_milli] if 0 < wishes.gpus_milli <= hardware.most_gpus(nodes) * MILLI else []
    else:
        # A neighbour would pay for the error of a rough estimate, and for a fraction above the share.
        may_share = engine.uses_shares and nodes == 1 and not (wishes.weight_bits < 16 or _offloads(facts, wishes))
        shares = [each for each in SHARES_MILLI if may_share and each >= (wishes.fraction or 0) * MILLI]
        allocations = [*shares, *whole]
    for milli in allocations:
        gpus = -(-milli // MILLI)
        trial = Trial(hardware.left_on(gpus, nodes), facts, engine, wishes, nodes, milli)
        if can_split(facts.shape, engine, trial.split or 1):
            yield trial


def _offloads(facts: ModelFacts, wishes: Wishes) -> bool:
    return bytes_on_host(facts, wishes, 1) > 0
