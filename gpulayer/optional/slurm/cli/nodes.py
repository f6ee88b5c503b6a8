"""Translate the options that select nodes: --nodelist, --exclude, --constraint and --exclusive. Pure."""

import re
from collections.abc import Iterable, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any, NamedTuple

from gpulayer.model.jobs.limits import GPU_MODELS_MAX
from gpulayer.model.jobs.names.gpu_names import gpu_patterns
from gpulayer.optional.slurm.cli.options import Given, Options
from gpulayer.runners.slurm_job import hostlist
from gpulayer.runners.slurm_job.errors import CommandError

_GPU_TYPE = re.compile(r"(?i)([abhlptv]|g[bh]|mi|[rg]tx_?a?)[0-9]{1,4}[a-z]{0,2}([_-][0-9]+(gb?)?)?")
_ALTERNATIVES_MAX = 256
_NAMES_SHOWN = 5


def matches(model: str, patterns: Sequence[str]) -> bool:
    return any(fnmatchcase(model.casefold(), each) for each in patterns)


class Node(NamedTuple):
    name: str
    labels: Mapping[str, str]
    cpus: float
    gpus: Sequence[str]
    """The model of each GPU."""
    aliases: Sequence[str] = ()
    """What a job's variables and squeue call it."""
    is_barred: bool = False
    """Another team owns it, and the job is not preemptible."""

    def count_of(self, patterns: Sequence[str]) -> int:
        """Return how many of its GPUs match, or all without patterns."""
        return sum(matches(model, patterns or ["*"]) for model in self.gpus)


class Cluster(NamedTuple):
    nodes: Sequence[Node]


class Selection(NamedTuple):
    keys: dict[str, Any]
    """Options of `submit`."""
    eligible: Sequence[Node]
    """Empty if the cluster is not known."""
    notes: list[str]


def names_in(given: Given) -> list[str]:
    if "/" in given.value:
        raise given.invalid("names a file", f'give the names: --{given.name}="$(paste -sd, FILE)"')
    try:
        return list(dict.fromkeys(hostlist.expand(given.value)))
    except CommandError:
        raise given.invalid("is not a list of nodes", "use a list such as gpu1,gpu[03-05]") from None


def _named(given: Given, nodes: Sequence[Node]) -> list[str]:
    """Return the names in a list, with each alias replaced by the names of its nodes."""
    known = {node.name for node in nodes}
    by_alias = dict[str, list[str]]()
    for node in nodes:
        for alias in set(node.aliases) - known:
            by_alias.setdefault(alias, []).append(node.name)
    return list(dict.fromkeys(name for each in names_in(given) for name in by_alias.get(each, [each])))


def select(options: Options, nodes: int, wants_gpus: bool, cluster: Cluster | None) -> Selection:
    """Return where a job on `nodes` nodes may run. Raises InvalidRequest if the cluster has no such nodes."""
    selector = _Selector(nodes, wants_gpus, cluster)
    if "nodelist" in options:
        selector.apply_nodelist(options["nodelist"])
    if "exclude" in options:
        selector.apply_exclude(options["exclude"])
    if "constraint" in options and options["constraint"].value:
        selector.apply_constraint(options["constraint"])
    if "exclusive" in options and not options["exclusive"].value:
        selector.keys["exclusive"] = True
    return Selection(selector.keys, selector.eligible, selector.notes)


class _Selector:
    """Builds a `Selection`. Each option narrows the nodes that the options before it have left eligible."""

    def __init__(self, nodes_needed: int, wants_gpus: bool, cluster: Cluster | None) -> None:
        self._nodes_needed = nodes_needed
        self._wants_gpus = wants_gpus
        self._cluster = cluster
        self._all_nodes = cluster.nodes if cluster else ()
        self._known_names = {node.name for node in self._all_nodes}
        self.keys: dict[str, Any] = {}
        self.eligible = list(self._all_nodes)
        self.notes: list[str] = []

    def apply_nodelist(self, given: Given) -> None:
        listed = _named(given, self._all_nodes)
        if not listed:
            return
        self.keys |= _listed(given, listed, self._nodes_needed, self._known_names)
        self.eligible = [node for node in self.eligible if node.name in listed]

    def apply_exclude(self, given: Given) -> None:
        excluded = _named(given, self._all_nodes)
        if self._cluster is None:
            if excluded:
                self.keys["exclude_node"] = excluded
            return
        absent = [name for name in excluded if name not in self._known_names]
        if absent:
            self.notes.append(f"--exclude: this cluster has no node {_some(absent)}")
        present = [name for name in excluded if name in self._known_names]
        if not present:
            return
        self.keys["exclude_node"] = present
        self.eligible = [node for node in self.eligible if node.name not in present]
        if len(self.eligible) < self._nodes_needed:
            problem = f"leaves {len(self.eligible)} of the {self._nodes_needed} nodes needed"
            raise given.invalid(problem, "exclude fewer")

    def apply_constraint(self, given: Given) -> None:
        """Express a constraint as GPU models if possible, and otherwise as the names of the nodes that match now."""
        alternatives = _alternatives(given)
        patterns = _gpu_patterns(given, alternatives, self.eligible) if self._wants_gpus else []
        if patterns:
            self.keys["gpu_model"] = patterns
        if self._cluster is None:
            if not patterns:
                self.notes.append(
                    "--constraint is compared with the nodes at the submit, and is missing from this line"
                )
            return
        matching = _matching(given, alternatives, self.eligible, self._nodes_needed)
        if not patterns and self._must_name(matching):
            self.keys["on_nodes"] = [node.name for node in matching]
        self.eligible = matching

    def _must_name(self, matching: list[Node]) -> bool:
        """Return whether only a list of names keeps the job on the matching nodes."""
        if len(matching) == len(self.eligible):
            return False
        if not self._wants_gpus:
            return True
        # A job with GPUs finds the nodes that have some by itself, also those that join later.
        return matching != [node for node in self.eligible if node.gpus]


def _listed(given: Given, listed: list[str], nodes: int, known: set[str]) -> dict[str, Any]:
    if len(listed) < nodes:
        raise given.invalid(f"names fewer than the job's {nodes} nodes", "name all of them, or remove it")
    if len(listed) == 1:
        return {"node": listed[0]}
    present = [name for name in listed if not known or name in known]
    if len(present) < nodes:
        absent = [name for name in listed if name not in known]
        raise given.invalid(
            f"names nodes that this cluster lacks: {_some(absent)}", _or_drop(given, "see gpulayer node list")
        )
    return {"on_nodes": present}


def _some(names: Iterable[str]) -> str:
    listed = list(names)
    return ", ".join(listed[:_NAMES_SHOWN]) + (", …" if listed[_NAMES_SHOWN:] else "")


def _or_drop(given: Given, hint: str) -> str:
    return f"{hint}, or add --ignore={given.name} to run without" if given.where else f"{hint}, or remove it"


def _alternatives(given: Given) -> list[list[str]]:
    """Return the sets of features of which a node needs one. & and | apply from left to right."""
    if "*" in given.value:
        raise given.invalid("has a count of nodes, which is not supported", "name features that all nodes need")
    hint = "use features joined by & or |, such as a100|h100"
    # Each open parenthesis has the alternatives so far, and the operator that follows them.
    stack: list[tuple[list[list[str]], str | None]] = [([[]], "&")]
    for token in re.findall(r"[&|,()]|[^&|,()\s]+", given.value.removeprefix("[").removesuffix("]")):
        found, operator = stack[-1]
        is_operand_due = operator is not None
        if is_operand_due == (token in ("&", "|", ",", ")")) or (token == ")" and len(stack) == 1):
            raise given.invalid("is not a list of features", hint)
        if token == "(":
            stack.append(([[]], "&"))
        elif token in ("&", "|", ","):
            stack[-1] = (found, token)
        else:
            operand = stack.pop()[0] if token == ")" else [[token]]
            found, operator = stack[-1]
            stack[-1] = (found + operand if operator == "|" else [a + b for a in found for b in operand], None)
            if len(stack[-1][0]) > _ALTERNATIVES_MAX:
                raise given.invalid(f"has more than {_ALTERNATIVES_MAX} alternatives", hint)
    if len(stack) > 1 or stack[0][1] is not None:
        raise given.invalid("is not a list of features", hint)
    return stack[0][0]


def _has_label(node: Node, feature: str) -> bool:
    """A feature is a label's value, one of its values between commas, a label that is `true`, or `KEY=VALUE`."""
    for key, value in node.labels.items():
        names = [f"{key}={value}", *value.split(","), key if value.lower() in ("true", "yes", "1", "") else ""]
        if feature.casefold() in (name.strip().casefold() for name in names):
            return True
    return False


def _has(node: Node, feature: str) -> bool:
    if _has_label(node, feature):
        return True
    if feature.lower() in ("gpu", "cpu"):
        return feature.lower() == "cpu" or bool(node.gpus)
    return bool(re.fullmatch(r"[\w.-]+", feature)) and node.count_of(gpu_patterns(feature)) > 0


def _gpu_patterns(given: Given, alternatives: list[list[str]], nodes: Sequence[Node]) -> list[str]:
    """Return the patterns for a constraint that only lists types of GPUs, and otherwise none."""
    types = [features[0] for features in alternatives]
    is_plain = all(len(features) == 1 for features in alternatives) and not given.value.startswith("[")
    if not is_plain or not all(_GPU_TYPE.fullmatch(each) for each in types):
        return []
    if any(_has_label(node, each) for node in nodes for each in types):
        return []
    patterns = [pattern for each in types for pattern in gpu_patterns(each)]
    return patterns if len(patterns) <= GPU_MODELS_MAX else []


def _matching(given: Given, alternatives: list[list[str]], nodes: Sequence[Node], count: int) -> list[Node]:
    features = dict.fromkeys(feature for each in alternatives for feature in each)
    having = {feature: {node.name for node in nodes if _has(node, feature)} for feature in features}
    groups = [set.intersection(*(having[feature] for feature in each)) for each in alternatives]
    # In brackets, all nodes must have the same alternative.
    names = max(groups, key=len) if given.value.startswith("[") and count > 1 else set[str]().union(*groups)
    if len(names) < count:
        missing = [feature for feature, found in having.items() if not found]
        problem = f"needs {_some(missing)}, which no node has as a label or GPU model"
        example = missing[0] if missing else "NAME"
        raise given.invalid(
            problem if missing else f"matches {len(names)} of the {count} nodes needed",
            _or_drop(given, f"label nodes with gpulayer up --label {example}=true"),
        )
    return [node for node in nodes if node.name in names]
