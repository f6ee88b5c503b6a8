"""The limits of arrays and gangs, and the validation of their options."""

from __future__ import annotations

from collections.abc import Mapping

from gpulayer.model.options import InvalidOption, Option, Setting

COMPLETIONS_MAX = 100_000
# The tasks of one array that run or wait for a retry. Each has a record that changes to the array must copy.
PARALLELISM_MAX = 2_000
RETRIES_MAX = 100
# MASTER_PORT is between the default range of $PORT and the kernel's ephemeral ports.
MASTER_PORTS = range(30000, 32768)
_RELATED = ("completions", "parallelism", "max_failures", "nodes", "replicas", "on_replica_end", "spread", "node")


def validate_batch(spec: object, options: Mapping[str, Option]) -> None:
    """Raise InvalidOption if a specification's options for an array or a gang contradict each other."""
    given = {name: value for name in _RELATED if (value := getattr(spec, name)) != options[name].default}
    if "completions" in given:
        _refuse_others(given, options, "completions", ("nodes", "replicas", "on_replica_end"))
    for name in () if "completions" in given else ("parallelism", "max_failures"):
        if name in given:
            example = Setting(options["completions"], 20)
            hint = "add {example}, or remove {field}"
            raise InvalidOption(options[name], " is for arrays", hint=hint, example=example)
    if "nodes" in given:
        others = (
            "spread",
            "on_replica_end",
            "node",
            *(("replicas",) if given.get("replicas") != given["nodes"] else ()),
        )
        _refuse_others(given, options, "nodes", others)


def _refuse_others(
    given: Mapping[str, object], options: Mapping[str, Option], name: str, others: tuple[str, ...]
) -> None:
    for other in others:
        if other in given:
            hint = _HINTS.get((name, other), "remove one of them")
            named = {each: options[each] for each in ("parallelism", "max_failures") if each in hint}
            problem = " cannot be combined with {other}"
            raise InvalidOption(options[name], problem, hint=hint, other=options[other], **named)


_HINTS = {
    ("completions", "replicas"): "remove {other}; {parallelism} limits how many tasks run at a time",
    ("completions", "on_replica_end"): "remove {other}; the other tasks go on unless {max_failures} is reached",
    ("nodes", "replicas"): "remove {other}; a gang has one replica on each node",
}
