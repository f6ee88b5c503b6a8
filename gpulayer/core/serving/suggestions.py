"""Suggest models for a cluster: the examples in families.toml for which `serve` has a comfortable plan. Pure."""

from collections.abc import Sequence
from typing import NamedTuple

from gpulayer.core.serving.choice import CPU_FALLBACK_BYTES_MAX
from gpulayer.core.serving.command import Part
from gpulayer.core.serving.family_table import Example, examples
from gpulayer.core.serving.plan import ModelOrder, plan_for
from gpulayer.core.serving.size import Rank, Size
from gpulayer.model.errors import Refused
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.nodes.node import Node

# Planning takes time for each node. A few with the same GPUs still cover some differences in their software.
NODES_OF_A_KIND_MAX = 8


class Suggestion(NamedTuple):
    example: Example
    size: Size


def suggestions_for(given: JobSpec, nodes: Sequence[Node]) -> list[Suggestion]:
    """`given` is a job without any of the user's options, as in `ModelOrder`."""
    found = []
    nodes = _sample_of(nodes)
    for example in examples():
        model = Part(example.facts.name, f"hf://{example.facts.name}", example.facts)
        try:
            size = plan_for(ModelOrder(model, (), None, (), given, is_sized=False), nodes).size
        except Refused:
            continue  # it does not fit, or no engine runs it on these nodes
        is_fast_enough = size.gpus_milli > 0 or example.facts.weight_bytes <= CPU_FALLBACK_BYTES_MAX
        # How well a model runs across nodes depends on their network, which a newcomer cannot judge.
        if is_fast_enough and size.rank <= Rank.USABLE and size.nodes == 1:
            found.append(Suggestion(example, size))
    return found


def _sample_of(nodes: Sequence[Node]) -> list[Node]:
    kinds: dict[object, list[Node]] = {}
    for node in nodes:
        gpus = tuple((each.model, each.memory_mib, bool(each.unhealthy)) for each in node.capabilities.accelerators)
        kinds.setdefault((gpus, bool(node.closed or node.lost_at_utc)), []).append(node)
    return [node for alike in kinds.values() for node in alike[:NODES_OF_A_KIND_MAX]]
