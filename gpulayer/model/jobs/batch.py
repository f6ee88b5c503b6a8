"""The limits of arrays and gangs, and the validation of their options."""

import re
from collections.abc import Mapping
from functools import lru_cache
from typing import Any

from gpulayer.model import ranges
from gpulayer.model.jobs.files.inputs import INPUTS_DIRECTORY
from gpulayer.model.jobs.options import InvalidOption, Option, Setting

COMPLETIONS_MAX = 100_000
# The tasks of one array that run or wait for a retry. Each has a record that changes to the array must copy.
PARALLELISM_MAX = 2_000
RETRIES_MAX = 100
# MASTER_PORT is between the default range of $PORT and the kernel's ephemeral ports.
MASTER_PORTS = range(30000, 32768)
_RUN = r"[0-9]{1,5}(?:-[0-9]{1,5}(?::[1-9][0-9]{0,4})?)?"
INDICES_PATTERN = rf"{_RUN}(?:,{_RUN})*"
_RUNS_MAX = 10_000
_RELATED = (
    *("completions", "parallelism", "max_failures", "nodes", "replicas", "on_replica_end"),
    *("indices", "checkpoint", "checkpoint_every_seconds", "workdir", "reuse", "interactive"),
)


@lru_cache(maxsize=16)
def indices_of(text: str, option: Option) -> ranges.Ranges:
    """Parse a text such as `3,7,10-20,30-90:10`. Raises InvalidOption."""
    if not re.fullmatch(INDICES_PATTERN, text):
        hint = f"use numbers below {COMPLETIONS_MAX} and ranges, such as {option.example}"
        raise InvalidOption(option, ": {value!r:.80} is malformed", hint=hint, value=text)
    if text.count(",") >= _RUNS_MAX:
        raise InvalidOption(option, f": the limit is {_RUNS_MAX} numbers and ranges", hint="split it into several jobs")
    chosen = bytearray(COMPLETIONS_MAX)
    for run in text.split(","):
        bounds, _, step = run.partition(":")
        first = int(bounds.partition("-")[0])
        last = int(bounds.rpartition("-")[2])
        if last < first:
            raise InvalidOption(option, ": the range {run} is empty", hint="put the lower index first", run=run)
        chosen[first : last + 1 : int(step or 1)] = b"\1" * len(range(first, last + 1, int(step or 1)))
    return tuple(bound for found in re.finditer(b"\1+", chosen) for bound in found.span())


def validate_batch(spec: object, options: Mapping[str, Option]) -> None:
    """Raise InvalidOption if a specification's options for an array or a gang contradict each other."""
    given = {name: value for name in _RELATED if (value := getattr(spec, name)) != options[name].default}
    if "indices" in given:
        _refuse_others(given, options, "indices", ("nodes", "replicas", "on_replica_end", "interactive"))
        if (end := indices_of(given["indices"], options["indices"])[-1]) > given.get("completions", 0):
            problem = ": task {last} is not below {other}"
            hint = "remove {other}"
            raise InvalidOption(options["indices"], problem, hint=hint, last=end - 1, other=options["completions"])
    if "completions" in given:
        _refuse_others(given, options, "completions", ("nodes", "replicas", "on_replica_end", "interactive"))
    if "interactive" in given:
        _refuse_others(given, options, "interactive", () if "nodes" in given else ("replicas",))
    if "checkpoint" in given:
        if given["checkpoint"].removeprefix("./").partition("/")[0] == INPUTS_DIRECTORY:
            problem = ": {value} is for the results of other jobs"
            hint = "use another directory"
            raise InvalidOption(options["checkpoint"], problem, hint=hint, value=INPUTS_DIRECTORY)
        _refuse_others(given, options, "checkpoint", ("workdir", "reuse"))
    elif "checkpoint_every_seconds" in given:
        example = Setting(options["checkpoint"], "checkpoints")
        hint = "add {example}, or remove {field}"
        raise InvalidOption(options["checkpoint_every_seconds"], " needs a directory", hint=hint, example=example)
    for name in () if "completions" in given else ("parallelism", "max_failures"):
        if name in given:
            example = Setting(options["completions"], 20)
            hint = "add {example}, or remove {field}"
            raise InvalidOption(options[name], " is for arrays", hint=hint, example=example)
    if "nodes" in given:
        others = ("on_replica_end", *(("replicas",) if given.get("replicas") != given["nodes"] else ()))
        _refuse_others(given, options, "nodes", others)


def validate_gang(spec: Any, options: Mapping[str, Option], replicas_max: int) -> None:
    """Raise InvalidOption if the options of a batch job or a service contradict `nodes`."""
    if spec.nodes is None:
        if spec.same is not None:
            hint = "add {example}, or remove {field}"
            example = Setting(options["nodes"], 2)
            raise InvalidOption(options["same"], " is for jobs on several nodes", hint=hint, example=example)
        return
    others = ("spread", "node", "on_worker_loss")
    _refuse_others(
        {name: 1 for name in others if getattr(spec, name) != options[name].default}, options, "nodes", others
    )
    if max(spec.replicas, spec.max_replicas or 0) * spec.ranks > replicas_max:
        problem = ": all groups together may have at most {most} ranks"
        hint = "use fewer replicas"
        raise InvalidOption(options["nodes"], problem, hint=hint, most=replicas_max)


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
    ("checkpoint", "reuse"): "remove {other}, which would give the checkpoint to another job",
    ("checkpoint", "workdir"): "remove {other}: a checkpoint is a directory in the job's sandbox",
    ("completions", "replicas"): "remove {other}; {parallelism} limits how many tasks run at a time",
    ("completions", "on_replica_end"): "remove {other}; the other tasks go on unless {max_failures} is reached",
    ("nodes", "replicas"): "remove {other}; a gang has one replica on each node",
}
