"""Read, play and write the scenarios in scenarios/: log commands, each with its whole effect.

    == a cordoned node is marked
    # A comment.
    level 9
    given admit("n1")
    do +60 CordonNode(node="n-n1")
        Accepted(name="n1")
        event node.cordoned node=n1 id=n-n1: node n1 cordoned: no new replicas are placed on it
        nodes.n-n1.marks = ("cordoned",)

A command is a Python expression, with the log's structs and the builders of states.py and shorthands.py. `plan()` is
the planner's next plan. `place("j-web")` puts a replica on n1 without the planner, which would ask for an account or
for weights. `+60` lets a minute pass first, instead of a second. `given` must be accepted, and its effect is not shown.
Three other lines hold for the rest of their case:

    level 9                               sets the feature level, without a conversion
    by ann                                names the caller of the commands
    limit access.people.PEOPLE_MAX = 2    lowers a constant in a module of core/cluster, so that two commands reach it

To add a case, write its commands, run pytest with --snapshot-update, and read what that has added.
"""

import json
import re
import typing
from collections.abc import Mapping
from functools import cache, partial
from pathlib import Path

import pytest
from msgspec import Struct
from msgspec.structs import asdict, replace

from gpulayer.core.cluster.applied import Accepted, Rejected
from gpulayer.core.cluster.commands import CommitPlan, LogEntry, Placement
from gpulayer.model.ids import AttemptId, ReplicaId
from gpulayer.model.wire_names import wire_fields
from tests.core.cluster import shorthands, states

PATHS = sorted(Path(__file__).with_name("scenarios").rglob("*.txt"))
_STEP = re.compile(r"(given|do) (?:([+-][\d.e+]+) )?(.*)")
_BUILDERS = ("CANCELLED", "admit", "batch", "ended", "failed", "gpu", "service", "submit", "succeeded")
# Every entry changes these.
_STAMP = ("index", "term", "time_utc")


class Player:
    """Plays one file. `cases` has the states and the commands of each case."""

    def __init__(self, path):
        self.cases = {}
        lines = [line for line in path.read_text().splitlines() if not line.startswith(" ")]
        with pytest.MonkeyPatch.context() as self._limits:
            self.text = "".join(f"{each}\n" for line in lines for each in (line, *self._effect_of(line)))

    def _effect_of(self, line):
        if line.startswith("== "):
            self._limits.undo()
            self._caller = ""
            self._cluster = states.Cluster()
            self._states, self._commands = self.cases[line[3:]] = [], []
        elif line.startswith("level "):
            self._cluster.state = replace(self._cluster.state, feature_level=int(line[6:]))
        elif line.startswith("by "):
            self._caller = line[3:]
        elif line.startswith("limit "):
            name, value = line[6:].split(" = ")
            self._limits.setattr(f"gpulayer.core.cluster.{name}", int(value))
        elif line and not line.startswith("#"):
            return [f"    {each}" for each in self._step(*_STEP.fullmatch(line).groups())]
        return []

    def _step(self, verb, seconds, expression):
        before = self._cluster.state
        command = eval(expression, _names() | {"plan": partial(states.plans, before), "place": partial(_place, before)})
        applied = self._cluster.do(command, seconds_later=float(seconds or 1), by=self._caller)
        self._states.append(applied.state)
        self._commands.append(command)
        if verb == "given":
            assert isinstance(applied.result, Accepted), f"{expression}: {applied.result}"
            return []
        given = {id(value): f"<{name}>" for name, value in asdict(command).items()}
        stamped = replace(before, **{name: getattr(applied.state, name) for name in _STAMP})
        lines = [*_result(applied.result), *map(_event, applied.events), *_changes("", stamped, applied.state, given)]
        return [line.replace("\n", "\\n") for line in lines] or ["no effect"]


def _place(state, id, node="n-n1", replica=0):
    job = state.jobs[id]
    number = job.next_attempt(job.replica(replica))
    placement = Placement(job=id, revision=job.revision, replica=replica, attempt=number, node=node)
    return CommitPlan(based_on=state.index, placements=(placement,))


def attempt(text):
    job, index, number = text.split(".")
    return AttemptId(ReplicaId(job, int(index)), int(number))


@cache
def _names():
    names = {name: getattr(states, name) for name in _BUILDERS} | {"attempt": attempt, "ReplicaId": ReplicaId}
    names |= {name: getattr(shorthands, name) for name in shorthands.__all__}
    hints = [LogEntry]
    while hints:
        hint = hints.pop()
        if not (isinstance(hint, type) and issubclass(hint, Struct)):
            hints += typing.get_args(hint)
        elif hint.__name__ not in names:
            names[hint.__name__] = hint
            hints += (field.hint for field in wire_fields(hint))
    return names


def _result(result):
    if isinstance(result, Rejected):
        yield f"rejected {result.code}{f' field={result.field}' if result.field else ''}: {result.message}"
        if result.hint:
            yield f"hint: {result.hint}"
    elif result != Accepted():
        yield text_of(result)


def _event(event):
    facts = {"job": event.job, "replica": event.replica, "node": event.node}
    shown = [f"{name}={value}" for name, value in (*facts.items(), *event.data) if value not in ("", None)]
    return f"event {' '.join([event.kind, *shown])}: {event.text}"


def _changes(path, old, new, given):
    if old == new:
        return
    if isinstance(new, Struct) and type(old) is type(new) and id(new) not in given:
        old, new = ({name: getattr(each, name) for name in new.__struct_fields__} for each in (old, new))
    elif type(old) is type(new) is tuple and old and new and isinstance(new[0], Struct):
        old, new = dict(enumerate(old)), dict(enumerate(new))
    if not (isinstance(old, Mapping) and isinstance(new, Mapping)):
        yield f"{path[1:]} = {text_of(new, given)}"
        return
    for key in sorted({*old, *new}):
        if key not in new:
            yield f"{f'{path}.{key}'[1:]} is removed"
        else:
            yield from _changes(f"{path}.{key}", old.get(key, ...), new[key], given)


def text_of(value, given=()):
    """Return a value as an expression, without the fields that have their default."""
    match value:
        case AttemptId():
            return f'attempt("{value}")'
        case ReplicaId():
            return f'ReplicaId("{value.job}", {value.index})'
        case Struct() if id(value) in given:
            return given[id(value)]
        case Struct():
            pairs = ((field, getattr(value, field.attribute)) for field in wire_fields(type(value)))
            shown = (f"{field.attribute}={text_of(each, given)}" for field, each in pairs if each != field.default)
            return f"{type(value).__name__}({', '.join(shown)})"
        case tuple():
            return f"({', '.join(text_of(each, given) for each in value)}{',' if len(value) == 1 else ''})"
        case frozenset():
            return f"frozenset([{', '.join(sorted(map(text_of, value)))}])"
        case Mapping():
            return f"{{{', '.join(f'{text_of(key)}: {text_of(value[key], given)}' for key in sorted(value))}}}"
        case str():
            return json.dumps(value, ensure_ascii=False)
        case float():
            return repr(float(f"{value:.13g}"))  # the last digits of a power depend on the C library
    return repr(value)
