"""Note after each test which probes its processes have set. pytest must load this before it imports gpulayer."""

import json
import mmap
import os
import resource
import time
from pathlib import Path

import pytest

from tests.executed.record import DIRECTORY_VARIABLE, packed

_AS_DIGITS = bytes.maketrans(b"\0\1", b"01")
# A resource limit is inherited by every descendant, whatever its environment and account, so one carries the worker's
# number. This limit applies only to real-time processes.
_WORKER = 10**12 + os.getpid()
_DIRECTORY = Path(os.environ[DIRECTORY_VARIABLE])
_BLANK = (_DIRECTORY / "blank").read_bytes()

resource.setrlimit(resource.RLIMIT_RTTIME, (_WORKER, resource.RLIM_INFINITY))
with open(_DIRECTORY / str(_WORKER), "w+b", buffering=0) as _file:
    os.fchmod(_file.fileno(), 0o666)
    _file.write(_BLANK)
    _probes = mmap.mmap(_file.fileno(), 0)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    begun = time.monotonic()
    result = yield
    probes = _probes[:]
    _probes[:] = _BLANK
    statements = int(probes.translate(_AS_DIGITS)[::-1], 2)
    with open(_DIRECTORY / f"{_WORKER}.jsonl", "a") as notes:
        print(json.dumps([item.nodeid, time.monotonic() - begun, packed(statements)]), file=notes)
    return result
