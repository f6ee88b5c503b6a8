"""Replay recorded logs, and describe what each entry has done.

This file runs with today's package, and as a program with that of a release. So it imports only what both have.
A description consists of the values that the codec stores. Those omit defaults, so a new field makes no difference
until an old entry sets it.
"""

import base64
import hashlib
import json
import pickle
import subprocess
import sys
from collections.abc import Mapping
from types import SimpleNamespace

import cbor2
from msgspec.structs import replace

import gpulayer
from gpulayer.core.cluster.apply import Rejected, apply
from gpulayer.core.cluster.commands import LogEntry, RaiseFeatureLevel
from gpulayer.core.cluster.nodes.feature_levels import members_of
from gpulayer.core.cluster.nodes.recovery import recovered_state
from gpulayer.core.cluster.services.restores import restored
from gpulayer.core.consensus.configuration import Config
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.state.features import SUPPORTED_LEVEL
from gpulayer.wire.backup import read_backup
from gpulayer.wire.codec import decode, encode

# An upgrade can come at any moment, and a migration treats running, waiting and ended jobs differently.
RAISE_EVERY = 25
HOUR = 3600.0


def replayed(log, level):
    """Return the log's steps by their titles: those up to the raise of the level, and the raises to `level`."""
    steps, raises = {}, {}
    for title, state, description in walk(log):
        if description is not None:
            steps[title] = description
        if state.index and state.index % RAISE_EVERY == 0:
            raises[f"after {title}"] = step(state, raise_after(state, level))[1]
    steps["the last state"] = stored(state)
    raises["at the end"] = step(state, raise_after(state, level))[1]
    return {"steps": steps, "raises": raises}


def walk(log):
    """Yield the title, the resulting state and the description of each step. Raft's own entries have none."""
    state = first_state(log)
    yield "the first state", state, stored(state)
    for index, term, kind, payload in log.entries:
        if kind == "command":
            entry = replace(decode(LogEntry, cbor2.dumps(payload)), index=index, term=term)
            state, description = step(state, entry)
            yield f"entry {index}, {payload['command']['']}", state, description
        else:
            state = with_config(replace(state, index=index, term=term), kind, payload)
            yield f"entry {index}", state, None


def first_state(log):
    if log.snapshot is None:
        return ClusterState()
    blob = cbor2.dumps(log.snapshot)
    if log.backup is None:
        return decode(ClusterState, blob)
    document = log.backup | {"state": base64.b64encode(blob).decode(), "sha256": hashlib.sha256(blob).hexdigest()}
    state = read_backup(json.dumps(document).encode(), log.name).state
    return restored(recovered_state(state, min(state.voters), state.generation + 1), state.time_utc + HOUR)


def with_config(state, kind, payload):
    if kind != "config":
        return state
    config = decode(Config, cbor2.dumps(payload))
    return replace(state, voters=config.voters, outgoing=config.outgoing, standbys=config.learners)


def raise_after(state, level):
    command = RaiseFeatureLevel(level=level, nodes=members_of(state))
    return LogEntry(index=state.index + 1, term=state.term, at_utc=state.time_utc + HOUR, command=command)


def step(state, entry):
    """Return the next state and a description. Only the wording of refusals and events may differ between versions."""
    applied = apply(state, entry)
    result = applied.result
    return applied.state, {
        "result": result.code if isinstance(result, Rejected) else stored(result),
        "events": [stored(replace(event, text="")) for event in applied.events],
        "state": changes(state, applied.state),
    }


def changes(before, after):
    """Return what differs in `after`. To encode the whole state after every entry would take minutes."""
    changed, removed = {}, {}
    for name in after.__struct_fields__:
        old, new = getattr(before, name), getattr(after, name)
        if old is new or old == new:
            continue
        if isinstance(new, Mapping):
            removed[name] = sorted(old.keys() - new.keys())
            new = {key: value for key, value in new.items() if key not in old or old[key] != value}
        changed[name] = new
    return stored(ClusterState(**changed)) | {"changed fields": sorted(changed), "removed keys": removed}


def stored(value):
    return cbor2.loads(encode(value))


def differences(expected, found, path=""):
    """Yield a line for each value that differs."""
    if expected == found:
        return
    if isinstance(expected, list) and isinstance(found, list):
        expected, found = dict(enumerate(expected)), dict(enumerate(found))
    if not (isinstance(expected, dict) and isinstance(found, dict)):
        yield f"{path}: {expected!r:.300} became {found!r:.300}"
        return
    for key in expected | found:
        yield from differences(expected.get(key, "(absent)"), found.get(key, "(absent)"), f"{path}/{key}")


def by_release(release, logs):
    """Return what the package of `release` makes of a mapping with lists of logs."""
    plain = {key: [vars(log) for log in each] for key, each in logs.items()}
    command = [*release.python, __file__, release.version]
    done = subprocess.run(command, input=pickle.dumps(plain), stdout=subprocess.PIPE, check=True)
    return pickle.loads(done.stdout)


def main():
    assert gpulayer.__version__ == sys.argv[1]
    logs = pickle.load(sys.stdin.buffer)
    results = {key: [replayed(SimpleNamespace(**log), SUPPORTED_LEVEL) for log in each] for key, each in logs.items()}
    pickle.dump(results, sys.stdout.buffer)


if __name__ == "__main__":
    main()
