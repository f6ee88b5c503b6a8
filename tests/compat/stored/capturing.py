"""A pytest plugin for a release's own tests, which writes down the entries that they apply.

Those tests reach what a daemon does only after hours or after a failure, such as a lost node or a spent budget.
The plugin runs with the release's package, so it imports nothing from today's tests.
"""

import os
from contextlib import suppress

import cbor2
import pytest

from gpulayer.core.cluster import apply as state_machine
from gpulayer.wire.codec import EncodeError, encode

ENTRIES_MAX = 60
ENTRIES_AROUND = 4
LOGS_PER_TEST_MAX = 8

_apply = state_machine.apply
_steps = {}
"""By the id of a state: that state, which keeps the id in use, the state before it, and the entry between them."""


def _recording_apply(state, entry):
    applied = _apply(state, entry)
    _steps[id(applied.state)] = applied.state, state, entry
    return applied


state_machine.apply = _recording_apply


def pytest_collection_modifyitems(items):
    items[:] = [item for item in items if not getattr(item.obj, "is_hypothesis_test", False)]


@pytest.fixture(autouse=True)
def _write_logs(request):
    _steps.clear()
    yield
    continued = {id(before) for _, before, _ in _steps.values()}
    ends = [state for key, (state, _, _) in _steps.items() if key not in continued]
    with open(os.environ["CAPTURED_LOGS"], "ab") as file:
        for state in ends[-LOGS_PER_TEST_MAX:]:
            steps = []
            while id(state) in _steps:
                _, state, entry = _steps[id(state)]
                steps.append((state, entry))
            for part in _parts_of(steps[::-1]):
                with suppress(EncodeError):  # the test has made a value that no log can hold
                    entries = [encode(entry) for _, entry in part]
                    cbor2.dump([request.node.originalname, encode(part[0][0]), entries], file)


def _parts_of(steps):
    """Yield the start of a log, and a few entries around each kind of command that only comes later."""
    yield steps[:ENTRIES_MAX]
    seen = {type(entry.command) for _, entry in steps[:ENTRIES_MAX]}
    for position, (_, entry) in enumerate(steps):
        if type(entry.command) not in seen:
            seen.add(type(entry.command))
            yield steps[position - ENTRIES_AROUND : position + ENTRIES_AROUND]
