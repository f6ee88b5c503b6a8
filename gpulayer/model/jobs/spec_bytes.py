"""Bound the memory that the jobs' commands and variables take in every daemon.

For example, a script queues jobs with 500 KB of variables each. About the 60th is refused, and cancelling some makes
room again (core/cluster/request_limits.py). An ended job keeps its specification for a rerun. Once those take too much,
the oldest large ones are shortened (core/leader/jobs/forgetting.py), which leaves their logs and files alone.
"""

from itertools import chain

from msgspec.structs import replace

from gpulayer.model.jobs.job import JobSpec

# A snapshot needs several more copies.
OWNER_BYTES_MAX = 24 * 2**20
LIVE_BYTES_MAX = 32 * 2**20
ENDED_BYTES_MAX = 48 * 2**20
# `sbatch` exports a whole login shell. Such jobs count so little that 10,000 can wait, and that none is shortened.
_ORDINARY_BYTES = 64 * 2**10
_DISCOUNT = 16
SMALL_BYTES = _ORDINARY_BYTES // _DISCOUNT
# What Python needs beside a string's characters.
_STRING_BYTES = 50
_SHOWN_WORDS = 20
_SHOWN_CHARS = 150


def bytes_of(spec: JobSpec) -> int:
    """Return what a specification counts: the memory of the parts that can be large, with the discount."""
    texts = (*spec.argv, *chain.from_iterable(spec.env), *spec.on_nodes, *spec.exclude_node)
    size = sum(map(len, texts)) + _STRING_BYTES * len(texts) + len(spec.setup or "") + len(spec.pre_stop or "")
    return min(size, _ORDINARY_BYTES) // _DISCOUNT + max(0, size - _ORDINARY_BYTES)


def shortened(spec: JobSpec) -> JobSpec:
    """Return enough to recognize an ended job by, which is less than SMALL_BYTES."""
    argv = tuple(word[:_SHOWN_CHARS] for word in spec.argv[:_SHOWN_WORDS])
    if argv != spec.argv:
        argv += ("…",)
    return replace(spec, argv=argv, env=(), on_nodes=(), exclude_node=(), setup=None, pre_stop=None)
