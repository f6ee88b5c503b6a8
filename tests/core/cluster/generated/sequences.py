"""Continue the recorded logs and the scenarios with seeded commands, and check the invariants after each one."""

from functools import cache
from pathlib import Path
from random import Random
from typing import NamedTuple

import cbor2

from gpulayer.core.cluster.apply import Rejected, apply, check
from gpulayer.core.cluster.commands import LogEntry
from gpulayer.model import history
from gpulayer.model.scheduling.gpu_time import GpuTime
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.state.features import SUPPORTED_LEVEL
from gpulayer.wire.codec import decode, encode
from tests.compat.release import COMMITS, LEVELS
from tests.compat.stored import replay
from tests.compat.stored.logs import REFERENCE, Log, read_logs
from tests.core.cluster.generated.drawing import Corpus, Drawer
from tests.core.cluster.scenario import PATHS, Player, text_of

FOUND = Path(__file__).with_name("found.jsonl")
"""The cases that search.py has kept."""
SEQUENCES_PER_SEED = 400
IN_GATE = range(SEQUENCES_PER_SEED, 3 * SEQUENCES_PER_SEED)
STEPS = 25
# A daemon's log has dozens of jobs, so a drawn command would rarely meet the same one twice.
JOBS_MAX = 8
_PAUSES_SECONDS = (0.0, 1.0, 1.0, 1.0, 1.0, 20.0, 400.0, 4000.0, 10.0**5, 4 * 10.0**6)


class Source(NamedTuple):
    name: str
    states: list[ClusterState]
    commands: list


class Sequence(NamedTuple):
    first: ClusterState
    entries: list[LogEntry]

    @property
    def suits_reference(self):
        return self.first.feature_level <= LEVELS[REFERENCE]

    def as_log(self, name):
        entries = [[entry.index, entry.term, "command", replay.stored(entry)] for entry in self.entries]
        return Log(name, snapshot=replay.stored(self.first), entries=entries)


@cache
def sources():
    found = []
    for log in (log for version in COMMITS for log in read_logs(version)):
        states = [state for _, state, _ in replay.walk(log) if is_usable(state)]
        payloads = (payload for _, _, kind, payload in log.entries if kind == "command")
        found.append(Source(log.name, states, [decode(LogEntry, cbor2.dumps(each)).command for each in payloads]))
    for path in PATHS:
        found += (Source(title, *case) for title, case in Player(path).cases.items())
    return found


def is_usable(state):
    """A recording has lowered the level of some states that tests had made. No daemon has such a state."""
    has_gpu_time = any(job.gpu_time != GpuTime() for job in state.jobs.values())
    return len(state.jobs) <= JOBS_MAX and (history.counts_gpu_time(state) or not has_gpu_time)


@cache
def corpus():
    return Corpus(command for source in sources() for command in source.commands)


def generate(seed):
    """Return the sequence of a seed. Raises AssertionError, with the steps so far, if it breaks an invariant."""
    random = Random(seed)
    source = random.choice([each for each in sources() if each.states])
    # The later states are the rarer ones.
    state = source.states[max(random.randrange(len(source.states)) for _ in range(2))]
    if random.random() < 0.5:
        state = apply(state, replay.raise_after(state, _level(random))).state
    sequence = Sequence(state, [])
    level_max = LEVELS[REFERENCE] if sequence.suits_reference else SUPPORTED_LEVEL
    drawer = Drawer(random, corpus(), source.commands, level_max)
    try:
        for _ in range(STEPS):
            entry = next_entry(random, drawer, state)
            sequence.entries.append(entry)
            state = checked(state, entry)
        assert decode(ClusterState, encode(state)) == state
    except Exception as error:
        error.add_note(f"seed {seed}, at level {state.feature_level}, in {source.name}, after:")
        error.add_note("\n".join(f"do {text_of(entry.command)}" for entry in sequence.entries))
        raise
    return sequence


def next_entry(random, drawer, state):
    at_utc = state.time_utc + random.choice(_PAUSES_SECONDS)
    by = random.choice(["", "", "", "ann", "alice"])
    return LogEntry(index=state.index + 1, term=state.term, at_utc=at_utc, command=drawer.command(state), by=by)


def _level(random):
    return min(SUPPORTED_LEVEL, random.randint(1, SUPPORTED_LEVEL + 3))


def checked(state, entry):
    applied = apply(state, entry)
    check(applied.state)
    if isinstance(applied.result, Rejected):
        assert (applied.state.nodes, applied.state.jobs.keys()) == (state.nodes, state.jobs.keys())
    return applied.state
