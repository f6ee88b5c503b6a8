"""Draw commands for the states that have taken rare branches of core/cluster, so that still rarer ones are taken."""

import sys
from collections import Counter, defaultdict
from typing import NamedTuple

import cbor2

from gpulayer.core.cluster.apply import apply, check
from gpulayer.core.cluster.commands import LogEntry
from gpulayer.model.state.cluster import ClusterState
from gpulayer.wire.codec import decode
from tests.compat.release import LEVELS
from tests.compat.stored import replay
from tests.compat.stored.logs import REFERENCE
from tests.core.cluster.generated import sequences
from tests.core.cluster.generated.drawing import Drawer
from tests.core.cluster.scenario import text_of

CASES_PER_BRANCH = 12
STEPS = 10
_TOOL = sys.monitoring.COVERAGE_ID
_EVENTS = (sys.monitoring.events.PY_START, sys.monitoring.events.BRANCH_LEFT, sys.monitoring.events.BRANCH_RIGHT)


class Case(NamedTuple):
    state: ClusterState
    entry: LogEntry
    after: ClusterState
    related: list
    """The commands of the log from which the state descends."""


def function_of(code):
    """A lambda or a generator belongs to the function around it."""
    return code.co_filename, code.co_qualname.partition(".<locals>")[0]


class Branches:
    """For each direction of each branch, a uniform sample of the cases that have taken it."""

    def __init__(self, random):
        self.cases = defaultdict(list)
        self.counts = Counter()
        self._random = random
        self._functions = {}

    def add(self, state, entry, related):
        """Return the next state. Raises AssertionError if it breaks an invariant."""
        after, taken = self._traced(state, entry)
        check(after)
        case = Case(state, entry, after, related)
        self.counts.update(taken)
        for branch in taken:
            if self.counts[branch] <= CASES_PER_BRANCH:
                self.cases[branch].append(case)
            elif (position := int(self._random.random() * self.counts[branch])) < CASES_PER_BRANCH:
                self.cases[branch][position] = case
        return after

    def by_function(self):
        found = defaultdict(dict)
        for (code, *_), cases in self.cases.items():
            found[self._functions[code]] |= {id(case): case for case in cases}
        return defaultdict(list, {function: list(cases.values()) for function, cases in found.items()})

    def _traced(self, state, entry):
        taken = set()

        def note(code, *offsets):
            if id(code) not in self._functions:  # the hash of a code object is slow
                if "/gpulayer/core/cluster/" not in code.co_filename:
                    return sys.monitoring.DISABLE
                self._functions[id(code)] = function_of(code)
            taken.add((id(code), *offsets))
            return None

        _listen(note)
        try:
            return apply(state, entry).state, taken
        finally:
            _listen(None)


def _listen(callback):
    if sys.monitoring.get_tool(_TOOL) is None:
        sys.monitoring.use_tool_id(_TOOL, "branches")
        sys.monitoring.set_events(_TOOL, sum(_EVENTS))
    for event in _EVENTS:
        sys.monitoring.register_callback(_TOOL, event, callback)


def add_logs(branches, logs):
    """Add each command of the logs, and return them all."""
    commands = []
    for log in logs:
        states = [state for _, state, _ in replay.walk(log)]
        related = []
        for state, (index, term, kind, payload) in zip(states, log.entries, strict=False):
            if kind == "command":
                entry = decode(LogEntry, cbor2.dumps(payload | {"index": index, "term": term}))
                related.append(entry.command)
                branches.add(state, entry, related)
        commands += related
    return commands


def explore(branches, random, count, corpus):
    """Add that many short sequences, at levels that the reference has. Yield a text for each breach."""
    level = LEVELS[REFERENCE]
    sources = [(state, each.commands) for each in sequences.sources() for state in each.states]
    sources = [(state, related) for state, related in sources if state.feature_level <= level]
    for number in range(count):
        if number % 200 == 0:
            known = list(branches.counts)
            rare = random.choices(known, [branches.counts[each] ** -0.7 for each in known], k=200)
        if random.random() < 0.8:
            case = random.choice(branches.cases[rare.pop()])
            # The case's own command, varied, is the likeliest to take the neighbouring branches.
            state = random.choice([case.state, case.after])
            related = random.choice([case.related, [case.entry.command]])
        else:
            state, related = random.choice(sources)
        if len(state.jobs) > sequences.JOBS_MAX:
            continue
        if state.feature_level < level and random.random() < 0.3:
            state = apply(state, replay.raise_after(state, level)).state
        drawer = Drawer(random, corpus, related, level)
        stays = random.random() < 0.3
        for _ in range(STEPS):
            entry = sequences.next_entry(random, drawer, state)
            try:
                after = branches.add(state, entry, related)
            except Exception as error:  # noqa: BLE001 - `apply` must never raise
                yield f"{error!r} at level {state.feature_level}, after {text_of(entry.command)}"
                break
            state = state if stays else after
