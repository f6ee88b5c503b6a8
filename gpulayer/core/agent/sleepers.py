"""Decide for which sleeping models a node keeps a prepared process, and when it makes one. Pure.

A *sleeper* is a model that has left this node's GPU, because it has yielded or scaled down. Its *prepared process* has
done the engine's imports, and waits for the next start (runtime/process/prepared_wakes.py). It is only a cache.

For example, chat yields its GPU to coder. Once coder is ready, and no other replica has been starting on that GPU for
five seconds, chat gets its process. That process goes when chat is updated, or when a training reserves most of the
host's memory. A dropped process is not made again before the model's next sleep.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from msgspec import Struct

from gpulayer.model.access.standing import checksum_of
from gpulayer.model.ids import JobId
from gpulayer.model.serving.gateway import Catalog

# Of the memory that is neither in use nor reserved.
MEMORY_SHARE = 0.2
# A process counts with at least this much, because it is still growing while it imports.
MEMORY_MIB_MIN = 1024
# The GPU's next user is placed within moments, and a batch job spends its first seconds on its own imports.
QUIET_SECONDS = 5.0
IMPORT_SECONDS_MAX = 600.0


@dataclass(slots=True, kw_only=True)
class Sleeper:
    job: JobId
    revision: int
    owner: str
    gpu: str
    quiet_since: float
    """When it last had a replica here, or a replica was last seen starting on its GPU."""
    begun_at: float | None = None
    """When its process was made."""
    is_prepared: bool = False
    memory_mib: int = 0
    """What its process uses now."""


class Host(Struct, frozen=True, kw_only=True):
    catalog: Catalog
    takes_work: bool
    """False while it is cordoned or drained."""
    available_mib: int
    unreserved_mib: int
    starting_gpus: Collection[str] = ()
    jobs: Collection[JobId] = ()
    """Those that have a replica here."""


def plan(sleepers: Sequence[Sleeper], host: Host, now: float) -> tuple[list[tuple[Sleeper, str]], Sleeper | None]:
    """Return the sleepers to drop, each with the reason, and the one whose process is to be made now.

    `sleepers` are in the order of their stops. This updates their `quiet_since`.
    """
    own_mib = sum(each.memory_mib for each in sleepers)
    left_mib = MEMORY_SHARE * min(host.available_mib + own_mib, host.unreserved_mib)
    kept = []
    dropped = []
    # The model that was used last is the most likely to be asked for again.
    for sleeper in reversed(sleepers):
        needed_mib = max(sleeper.memory_mib, MEMORY_MIB_MIN)
        if why := _why_useless(sleeper, host, now):
            dropped.append((sleeper, why))
        elif needed_mib > left_mib:
            dropped.append((sleeper, "memory is short"))
        else:
            left_mib -= needed_mib
            kept.append(sleeper)
            if sleeper.gpu in host.starting_gpus or sleeper.job in host.jobs:
                sleeper.quiet_since = now
    return dropped, _next_to_prepare(kept, now)


def _why_useless(sleeper: Sleeper, host: Host, now: float) -> str:
    service = next((each for each in host.catalog.services if each.job == sleeper.job), None)
    if service is None or service.is_parked:
        return "the model has been stopped"
    if (service.revision, service.owner) != (sleeper.revision, sleeper.owner):
        return "the model has changed"
    if checksum_of(sleeper.owner) in host.catalog.locked_out:
        return "its owner has no access"
    if not host.takes_work:
        return "the node takes no new work"
    if sleeper.begun_at is not None and not sleeper.is_prepared and now > sleeper.begun_at + IMPORT_SECONDS_MAX:
        return "its imports do not end"
    return ""


def _next_to_prepare(kept: Sequence[Sleeper], now: float) -> Sleeper | None:
    # Imports keep a core busy, so they run one at a time.
    if any(each.begun_at is not None and not each.is_prepared for each in kept):
        return None
    unprepared = (each for each in kept if each.begun_at is None)
    return next((each for each in unprepared if now >= each.quiet_since + QUIET_SECONDS), None)
