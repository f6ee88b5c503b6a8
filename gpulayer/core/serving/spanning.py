"""Find the sizes of a model on one node, or on several nodes with equal GPUs. Pure."""

from collections.abc import Iterator

from gpulayer.core.serving.engines import Engine
from gpulayer.core.serving.offers import Asked
from gpulayer.core.serving.sizing import Hardware, Size, forced_size, sizes_on

# The largest group that is chosen without --nodes.
GROUP_NODES_MAX = 32


def sizes_on_one_node(asked: Asked, engine: Engine, offered: list[Hardware]) -> Iterator[Size]:
    for each in sorted(set(offered)) if (asked.wishes.nodes or 1) == 1 else ():
        yield from sizes_on(each, asked.facts, engine, asked.wishes)


def sizes_on_several_nodes(asked: Asked, engine: Engine, offered: list[Hardware]) -> Iterator[Size]:
    """Yield the sizes on nodes with equal GPUs. `offered` has one entry for each node and model of GPU."""
    wished = asked.wishes.nodes
    shape = asked.facts.shape
    for each in sorted(set(offered)) if engine.group_arguments else ():
        most = min(nodes_with(each, offered), GROUP_NODES_MAX if shape is None else shape.layers)
        counts = range(2, min(most, GROUP_NODES_MAX) + 1) if wished is None and each.kind != "cpu" else ()
        for nodes in [wished] if wished is not None and 1 < wished <= most else counts:
            yield from sizes_on(each, asked.facts, engine, asked.wishes, nodes)


def nodes_with(hardware: Hardware, offered: list[Hardware]) -> int:
    """Count the nodes that have at least this many of the same GPUs, or this much host memory."""
    if hardware.kind == "cpu":
        return sum(each.memory_mib >= hardware.memory_mib for each in offered)
    equal = [each for each in offered if each[:3] == hardware[:3] and each.count >= hardware.count]
    return sum(max(each.desktops_mib, default=0) <= max(hardware.desktops_mib, default=0) for each in equal)


def forced_sizes(asked: Asked, engine: Engine, offered: list[Hardware]) -> Iterator[Size]:
    """Yield the sizes that exceed the estimate, because the user insists or the engine can spill to host memory."""
    nodes = asked.wishes.nodes or 1
    for each in sorted(set(offered)):
        if nodes_with(each, offered) >= nodes and (size := forced_size(each, asked.facts, engine, asked.wishes, nodes)):
            yield size
