"""Sample the cluster's typical demand, which score.py uses to value free capacity.

The sample comes from the live and ended jobs in the replicated state, so all nodes compute the same one (P6). It is
refreshed rarely, because every refresh rescores every node.
"""

from bisect import bisect_right
from collections import Counter
from collections.abc import Mapping
from functools import lru_cache
from itertools import accumulate

from msgspec.structs import replace

from gpulayer.core.placement.fitting.fit import is_confined
from gpulayer.model.jobs.requirements import Requirements
from gpulayer.model.state.cluster import ClusterState
from gpulayer.model.units import MILLI

# Log entries between two refreshes.
REFRESH_EVERY = 1000
# A larger sample chooses the same nodes, and a smaller one adds noise (decision 0022).
ROWS = 4
ROW_LENGTH = 40
# A prior for a cluster without history. It always stays in the mix, since a new kind of job may arrive at any time.
_ASSUMED = Counter({Requirements(gpus_milli=milli): 1 for milli in (250, 500, MILLI, 2 * MILLI, 4 * MILLI, 8 * MILLI)})
# 2^32 divided by the golden ratio. Any number of its multiples, modulo 2^32, are spread evenly.
_STRIDE = 2654435769


def seen_until(state: ClusterState) -> int:
    """Return the log index of the last refresh. Only jobs submitted before it count."""
    return state.index // REFRESH_EVERY * REFRESH_EVERY


def typical_demand(state: ClusterState) -> Counter[Requirements]:
    """Count the GPU replicas by their requirements."""
    usual = Counter(_ASSUMED)
    until = seen_until(state)
    for job in state.jobs.values():
        if job.submitted_at_index < until and job.spec.requirements.gpus_milli:
            needs = job.spec.requirements
            usual[_unconfined(needs) if is_confined(needs) or needs.weights else needs] += job.spec.replicas
    return usual


@lru_cache(maxsize=4096)
def _unconfined(needs: Requirements) -> Requirements:
    """Drop the account, the limits and the weights, which take no capacity."""
    return replace(needs, user=None, memory_limit_mib=None, cpu_limit_milli=None, pids_limit=None, weights=())


def sample(usual: Mapping[Requirements, int]) -> tuple[Requirements, ...]:
    """Return ROWS x ROW_LENGTH requirements, in proportion to demand and in quasi-random order."""
    kinds = sorted(usual, key=_order)
    ends = list(accumulate(usual[kind] for kind in kinds))
    positions = (number * _STRIDE % 2**32 * ends[-1] >> 32 for number in range(1, ROWS * ROW_LENGTH + 1))
    return tuple(kinds[bisect_right(ends, position)] for position in positions)


def _order(needs: Requirements) -> tuple[int, int, int, str]:
    """Sort by CPUs first, so that neighbours are similar and an even sample is representative."""
    return needs.cpus_milli, needs.memory_mib, needs.gpus_milli, repr(needs)
