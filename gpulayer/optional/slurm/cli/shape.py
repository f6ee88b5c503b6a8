"""Derive the number of nodes, and what each of them needs, from the options of sbatch. Pure."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

from gpulayer.model.errors import InvalidRequest
from gpulayer.optional.slurm.cli import values
from gpulayer.optional.slurm.cli.nodes import Node, names_in
from gpulayer.optional.slurm.cli.options import Options

_TASKS_PER_NODE_MAX = 4096
_GPU_OPTIONS = ("gres", "gpus-per-node", "gpus", "gpus-per-task")


class Shape(NamedTuple):
    """All nodes reserve the same, so these are the needs of the fullest node."""

    nodes: int
    tasks: int
    gpus: values.Gpus
    cpus: int
    memory_mib: int
    total_tasks: int

    def fits(self, node: Node) -> bool:
        return node.count_of(self.gpus.patterns) >= self.gpus.number and node.cpus >= self.cpus


class _GpuRequest(NamedTuple):
    """What the GPU options ask for. A number is 0 if no option gives it."""

    per_node: int
    per_task: int
    patterns: tuple[str, ...]


def least_shape(options: Options) -> Shape:
    """Return the shape on as few nodes as the options allow. Raises InvalidRequest."""
    return _shape_on(_node_range(options)[0], options)


def may_spread(options: Options) -> bool:
    """Return whether the options give totals, and leave the number of nodes open."""
    least, most = _node_range(options)
    return least < most and "array" not in options


def fitted_shape(options: Options, nodes: Sequence[Node]) -> Shape:
    """Return the shape on the fewest of these nodes that can hold it, as Slurm does. If none can, return the least."""
    least, most = _node_range(options)
    for count in range(least, min(most, len(nodes)) + 1) if may_spread(options) else ():
        with suppress(InvalidRequest):  # the options contradict each other on this number of nodes
            shape = _shape_on(count, options)
            if sum(map(shape.fits, nodes)) >= count:
                return shape
    return least_shape(options)


def _count(options: Options, name: str) -> int:
    return values.count(options[name]) if name in options else 0


def _mib(options: Options, name: str) -> int:
    return values.size_mib(options[name]) if name in options else 0


def _divided(total: int, parts: int) -> int:
    return -(-total // parts)


def _node_range(options: Options) -> tuple[int, int]:
    total = _count(options, "ntasks")
    per_node = _count(options, "ntasks-per-node")
    gpus = values.gpus(options["gpus"]).number if "gpus" in options else 0
    # Each node has at least one task, and one of the GPUs.
    limit = min(filter(None, (total, gpus)), default=1)
    if "nodes" in options:
        least, most = values.node_range(options["nodes"])
        least = min(least, total or least)  # as in Slurm
        return least, max(least, min(most, limit))
    if total and per_node:
        return (_divided(total, per_node),) * 2
    if "nodelist" in options and (listed := len(names_in(options["nodelist"]))) > 1:
        return (min(listed, total or listed),) * 2
    for name in ("gpus-per-node", "gres") if gpus else ():
        if name in options and (each := values.gpus(options[name]).number) and gpus % each == 0:
            return (min(gpus // each, limit),) * 2
    return 1, limit


def _shape_on(nodes: int, options: Options) -> Shape:
    """Return the shape on this number of nodes. Raises InvalidRequest."""
    stated_tasks = _stated_tasks(nodes, options)
    request = _gpu_request(nodes, options)
    tasks = stated_tasks or _tasks_for_gpus(request, options)
    if tasks > _TASKS_PER_NODE_MAX:
        raise InvalidRequest(f"{tasks} tasks on a node exceed the limit of {_TASKS_PER_NODE_MAX}", hint="use --array")
    gpus = _gpus_per_node(request, tasks, options)
    cpus = _cpus_per_node(gpus, tasks, options)
    return Shape(
        nodes=nodes,
        tasks=tasks,
        gpus=values.Gpus(gpus, request.patterns),
        cpus=cpus,
        memory_mib=_memory_mib(gpus, cpus, options),
        total_tasks=_count(options, "ntasks") or tasks * nodes,
    )


def _stated_tasks(nodes: int, options: Options) -> int:
    """Return the tasks on the fullest node according to --ntasks and --ntasks-per-node, or 0 without them."""
    total = _count(options, "ntasks")
    per_node = _count(options, "ntasks-per-node")
    if not total:
        return per_node
    if 0 < per_node * nodes < total:
        raise options["ntasks"].invalid("exceeds --nodes times --ntasks-per-node", "remove one of them")
    return _divided(total, nodes)


def _gpu_request(nodes: int, options: Options) -> _GpuRequest:
    """Combine the GPU options, which must agree on the number for a node and on the type."""
    # Each value that is asked for, with the first option that asks for it.
    per_node: dict[int, str] = {}
    types: dict[tuple[str, ...], str] = {}
    per_task = 0
    for name in (each for each in _GPU_OPTIONS if each in options):
        asked = values.gpus(options[name])
        if name == "gpus-per-task":
            per_task = asked.number
        elif name == "gpus":  # the total of the job
            per_node.setdefault(_divided(asked.number, nodes), name)
        else:
            per_node.setdefault(asked.number, name)
        if asked.patterns:
            types.setdefault(asked.patterns, name)
    per_node.pop(0, None)
    for names in (list(per_node.values()), list(types.values())):
        if len(names) > 1:
            raise options[names[1]].invalid(f"contradicts --{names[0]}", "remove one of them")
    return _GpuRequest(per_node=max(per_node, default=0), per_task=per_task, patterns=next(iter(types), ()))


def _tasks_for_gpus(request: _GpuRequest, options: Options) -> int:
    """Return the tasks on a node that its GPUs imply, and at least 1."""
    if tasks := _count(options, "ntasks-per-gpu") * request.per_node:
        return tasks
    if request.per_task:
        return max(1, request.per_node // request.per_task)
    return 1


def _gpus_per_node(request: _GpuRequest, tasks: int, options: Options) -> int:
    for_tasks = request.per_task * tasks
    if 0 < request.per_node < for_tasks:
        first = next(name for name in _GPU_OPTIONS if name in options)
        raise options["gpus-per-task"].invalid(f"needs more GPUs than --{first} requests", "remove one of them")
    gpus = request.per_node or for_tasks
    for name in ("cpus-per-gpu", "mem-per-gpu", "ntasks-per-gpu"):
        if name in options and not gpus:
            raise options[name].invalid("needs GPUs", "add --gpus, or remove it")
    return gpus


def _cpus_per_node(gpus: int, tasks: int, options: Options) -> int:
    cpus = _count(options, "cpus-per-gpu") * gpus
    if not cpus:
        per_task = _count(options, "cpus-per-task") or 1
        cpus = per_task * tasks
    return max(cpus, _count(options, "mincpus"))


def _memory_mib(gpus: int, cpus: int, options: Options) -> int:
    if for_node := _mib(options, "mem"):
        return for_node
    if for_cpus := _mib(options, "mem-per-cpu") * cpus:
        return for_cpus
    return _mib(options, "mem-per-gpu") * gpus


def shape_variables(options: Options, shape: Shape) -> dict[str, object]:
    """Return the variables from which the runner derives the others. Slurm sets most only if they were requested."""
    variables: dict[str, object] = {"SLURM_CPUS_ON_NODE": shape.cpus}
    if shape.tasks > 1 or {"ntasks", "ntasks-per-node"} & options.keys():
        variables["SLURM_NTASKS_PER_NODE"] = shape.tasks
    if shape.total_tasks != shape.tasks * shape.nodes:
        variables["SLURM_NTASKS"] = shape.total_tasks
    if shape.gpus.number:
        variables["SLURM_GPUS_ON_NODE"] = shape.gpus.number
    for name in ("cpus-per-task", "cpus-per-gpu", "gpus", "gpus-per-node", "gpus-per-task", "distribution"):
        if name in options:
            variables["SLURM_" + name.upper().replace("-", "_")] = options[name].value
    for name, variable in (("mem", "NODE"), ("mem-per-cpu", "CPU"), ("mem-per-gpu", "GPU")):
        if name in options:
            variables[f"SLURM_MEM_PER_{variable}"] = values.size_mib(options[name])
    for name in ("account", "partition", "qos"):
        if name in options:
            variables[f"SLURM_JOB_{name.upper()}"] = options[name].value
    return variables


def shape_notes(options: Options, shape: Shape) -> Iterator[str]:
    if "nodes" in options and shape.nodes < values.node_range(options["nodes"])[0]:
        yield f"as in Slurm, --ntasks={shape.total_tasks} lowers the number of nodes to {shape.nodes}"
    if shape.nodes > least_shape(options).nodes:
        yield f"the job does not fit on fewer nodes of this cluster, so it gets {shape.nodes}"
    if "gpus" in options and values.gpus(options["gpus"]).number % shape.nodes:
        yield f"--gpus does not divide among {shape.nodes} nodes, so each of them gets {shape.gpus.number}"
