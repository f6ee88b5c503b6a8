"""What the cluster is usually asked for: the yardstick by which score.py tells how useful what is left would be.

Taken from the jobs that the log has, ended ones too, so every node that has the log finds the same (P6). Looked at anew
only now and then: each look means that every node is judged afresh.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Mapping
from itertools import accumulate

from gpulayer.model.cluster import ClusterState
from gpulayer.model.job import Requirements
from gpulayer.model.units import MILLI

# Entries of the log between two looks.
LOOK_EVERY = 1000
# Four rows of forty jobs each: with more the same nodes are chosen, with fewer chance has a say (decision 0022).
ROWS = 4
ROW_LENGTH = 40
# Before there is a history, and a small part of it for ever: a kind of job that nobody has sent yet may come tomorrow.
_ASSUMED = Counter({Requirements(gpus_milli=milli): 1 for milli in (250, 500, MILLI, 2 * MILLI, 4 * MILLI, 8 * MILLI)})
# 2^32 divided by the golden ratio: multiples of it, modulo 2^32, are spread evenly however many are taken.
_STRIDE = 2654435769


def seen_until(state: ClusterState) -> int:
    """The index of the last look: jobs that were submitted before it count."""
    return state.index // LOOK_EVERY * LOOK_EVERY


def usual_work(state: ClusterState) -> Counter[Requirements]:
    """How many replicas asked for what, of those that asked for a GPU."""
    usual = Counter(_ASSUMED)
    until = seen_until(state)
    for job in state.jobs.values():
        if job.submitted_at_index < until and job.spec.requirements.gpus_milli:
            usual[job.spec.requirements] += job.spec.replicas
    return usual


def sample(usual: Mapping[Requirements, int]) -> tuple[Requirements, ...]:
    """ROWS x ROW_LENGTH of them, each as often as it is asked for, in an order without a pattern."""
    kinds = sorted(usual, key=_order)
    ends = list(accumulate(usual[kind] for kind in kinds))
    positions = (number * _STRIDE % 2**32 * ends[-1] >> 32 for number in range(1, ROWS * ROW_LENGTH + 1))
    return tuple(kinds[bisect_right(ends, position)] for position in positions)


def _order(needs: Requirements) -> tuple[int, int, int, str]:
    """By CPUs first: neighbours are alike then, so that a few drawn evenly stand for all."""
    return needs.cpus_milli, needs.memory_mib, needs.gpus_milli, repr(needs)
