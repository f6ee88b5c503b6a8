"""Measure what a cluster holds: on its disks, in its replicated state, in memory, and open."""

import gc
import json
import os
import sys
import threading
from collections import Counter
from contextlib import suppress
from functools import lru_cache
from itertools import pairwise

import msgspec
import trio

from gpulayer.model.state.cluster import ClusterState
from gpulayer.shim import tree
from gpulayer.wire.peer import gossip

CACHED_FUNCTION = type(lru_cache(len))
# Less growth in a round is noise, such as a number with one more digit. The units are bytes and counts.
NOISE = {"disk": 64, "files": 0.3, "state": 64, "memory": 4096, "objects": 0.8, "open": 0.3}


class Readings:
    """They are kept in a file, so that they do not count as memory."""

    def __init__(self, path):
        self._path = path
        path.touch()

    def take(self, round_number, hosts):
        line = json.dumps([round_number, _measure(hosts)])
        with self._path.open("a") as file:
            print(line, file=file)

    def steady_growth(self):
        """Return by how much a gauge has grown per round, if it has grown between all readings."""
        readings = [json.loads(line) for line in self._path.read_text().splitlines()]
        rates = [
            {gauge: (amount - earlier.get(gauge, 0)) / (end - start) for gauge, amount in later.items()}
            for (start, earlier), (end, later) in pairwise(readings)
        ]
        gauges = sorted(rates[-1]) if rates else ()
        least = {gauge: min(each.get(gauge, 0) for each in rates) for gauge in gauges}
        return {gauge: rate for gauge, rate in least.items() if rate >= NOISE[gauge.split()[0]]}


def _measure(hosts):
    """Return amounts by gauge, such as `files sandboxes`, `state jobs` and `objects Job`."""
    _empty_bounded_caches()
    gc.collect()
    return _disks(hosts) + _state() + _memory() + _handles()


def _empty_bounded_caches():
    """They take longer to fill than the rounds last."""
    gossip._kept.clear()
    for each in gc.get_objects():
        if isinstance(each, CACHED_FUNCTION) and each.cache_info().maxsize:
            each.cache_clear()


def _disks(hosts):
    amounts = Counter()
    for host in hosts:
        for parent, directories, files in os.walk(host.data_dir):
            for name in (*directories, *files):
                path = os.path.join(parent, name)
                area = os.path.relpath(path, host.data_dir).split("/")[0].removesuffix("-wal")
                with suppress(FileNotFoundError):
                    amounts[f"disk {area}"] += os.lstat(path).st_size if name in files else 0
                    amounts[f"files {area}"] += 1
    return amounts


def _state():
    states = [each for each in gc.get_objects() if isinstance(each, ClusterState)]
    latest = max(states, key=lambda state: state.index)
    fields = msgspec.structs.asdict(latest)
    return Counter({f"state {name}": len(repr(value)) for name, value in fields.items()})


def _memory():
    objects = _reachable(gc.get_objects())
    kinds = Counter(map(type, objects))
    amounts = Counter()
    for kind, count in kinds.items():
        if str(kind.__module__).startswith("gpulayer."):
            amounts[f"objects {kind.__name__}"] += count
    amounts["memory"] = sum(map(sys.getsizeof, objects))
    return amounts


def _reachable(roots):
    """The collector does not list strings and numbers, nor the tuples and structs that hold nothing else."""
    found = {}
    while roots:
        fresh = {id(each): each for each in roots if id(each) not in found}
        found |= fresh
        roots = gc.get_referents(*fresh.values())
    return found.values()


def _handles():
    return Counter(
        {
            "open files": len(os.listdir("/proc/self/fd")),
            "open tasks": trio.lowlevel.current_statistics().tasks_living,
            "open threads": threading.active_count(),
            "open processes": sum(not each.is_zombie for each in tree.descendants(os.getpid())),
        }
    )
