"""The jobs of the replicated state, with indexes that keep a long queue from slowing other work.

The indexes are derived from the jobs and are not stored.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Protocol

from gpulayer.model.ids import JobId
from gpulayer.model.jobs.job import JobSpec
from gpulayer.model.jobs.replicas.reported import StoredResults
from gpulayer.model.shared_map import SharedMap

# Bounds the bit set of a name's suffixes to 4 KiB. Higher suffixes are found by searching.
_SUFFIX_MAX = 2**15


class _Indexed(Protocol):
    @property
    def id(self) -> JobId: ...
    @property
    def name(self) -> str: ...
    @property
    def is_live(self) -> bool: ...
    @property
    def is_active(self) -> bool: ...
    @property
    def claims(self) -> tuple[object, ...]: ...
    @property
    def reservation(self) -> object | None: ...
    @property
    def reported(self) -> StoredResults | None: ...
    @property
    def owner(self) -> str: ...
    @property
    def spec(self) -> JobSpec: ...
    @property
    def past(self) -> tuple[object, ...]: ...
    @property
    def spec_bytes(self) -> int: ...


type _Changes[Job] = Sequence[tuple[Job | None, Job | None]]
"""Each changed job, before and after. None means that it is not in the table."""


class JobTable[Job: _Indexed](SharedMap[JobId, Job]):
    __slots__ = ("_suffixes", "active", "ended_bytes", "live_bytes", "live_names", "reported_bytes", "reserving")

    def __init__(self, jobs: Mapping[JobId, Job] | None = None) -> None:
        super().__init__(jobs)
        self.live_names: SharedMap[str, tuple[JobId, ...]] = SharedMap()
        """Several owners may use one name."""
        self.active: SharedMap[JobId, Job] = SharedMap()
        self.reserving: SharedMap[JobId, Job] = SharedMap()
        """The live jobs that have a claim or a reservation."""
        self.reported_bytes = 0
        """The size of all stored scores."""
        self.live_bytes: Mapping[str, int] = {}
        """By owner: the size of the live jobs' specifications (model/jobs/spec_bytes.py)."""
        self.ended_bytes = 0
        self._suffixes: SharedMap[str, int] = SharedMap()
        """Bit n is set if a live job is named KEY-n."""
        self._index([(None, job) for job in self.values()])

    def with_jobs(self, jobs: Iterable[Job]) -> JobTable[Job]:
        return self._with({job.id: job for job in jobs})

    def without(self, ids: Iterable[JobId]) -> JobTable[Job]:
        return self._with(dict.fromkeys(ids))

    def lowest_suffix(self, name: str) -> int:
        """Return a number from 2 on, below which every NAME-n is in use."""
        taken: int = self._suffixes.get(name, 0) | 0b11
        return (~taken & (taken + 1)).bit_length() - 1

    def _with(self, changes: Mapping[JobId, Job | None]) -> JobTable[Job]:
        if not changes:
            return self
        made = self.changed(changes)
        made.live_names = self.live_names
        made.active = self.active
        made.reserving = self.reserving
        made.reported_bytes = self.reported_bytes
        made.live_bytes = self.live_bytes
        made.ended_bytes = self.ended_bytes
        made._suffixes = self._suffixes
        made._index([(self.get(id), job) for id, job in changes.items()])
        return made

    def _index(self, changes: _Changes[Job]) -> None:
        self.active = _updated_subset(self.active, changes, _is_active)
        self.reserving = _updated_subset(self.reserving, changes, _is_reserving)
        for old, new in changes:
            if old is not None and old.reported is not None:
                self.reported_bytes -= old.reported.size
            if new is not None and new.reported is not None:
                self.reported_bytes += new.reported.size
        self._count_bytes(changes)
        if names := self._changed_names(changes):
            self.live_names = self.live_names.changed(names)
            self._suffixes = self._suffixes.changed(self._changed_suffixes(names))

    def _count_bytes(self, changes: _Changes[Job]) -> None:
        live = Counter[str]()
        for old, new in changes:
            if old is not None and new is not None and _counts_alike(old, new):
                continue
            for job, sign in ((old, -1), (new, 1)):
                if job is not None and job.is_live:
                    live[job.owner] += sign * job.spec_bytes
                elif job is not None:
                    self.ended_bytes += sign * job.spec_bytes
        if live:
            live.update(self.live_bytes)
            self.live_bytes = +live

    def _changed_names(self, changes: _Changes[Job]) -> dict[str, tuple[JobId, ...] | None]:
        """Return the live jobs of each name that gains or loses one, or None for a name that has none left."""
        names: dict[str, tuple[JobId, ...] | None] = {}
        for old, new in changes:
            was_live = old is not None and old.is_live
            is_live = new is not None and new.is_live
            job = new or old
            if job is None or was_live == is_live:
                continue
            before = names.get(job.name, self.live_names.get(job.name)) or ()
            after = set(before) ^ {job.id}  # adds a job that has become live, and removes one that no longer is
            names[job.name] = tuple(sorted(after)) or None
        return names

    def _changed_suffixes(self, names: Mapping[str, tuple[JobId, ...] | None]) -> dict[str, int | None]:
        suffixes: dict[str, int] = {}
        for name, ids in names.items():
            stem, _, digits = name.rpartition("-")
            is_number = digits.isdecimal() and digits[0] != "0"
            if not is_number or int(digits) >= _SUFFIX_MAX:
                continue
            bit = 1 << int(digits)
            taken = suffixes.get(stem, self._suffixes.get(stem, 0))
            if ids is None:
                suffixes[stem] = taken & ~bit
            else:
                suffixes[stem] = taken | bit
        return {stem: taken or None for stem, taken in suffixes.items()}


def _updated_subset[Job: _Indexed](
    subset: SharedMap[JobId, Job], changes: _Changes[Job], belongs: Callable[[Job], bool]
) -> SharedMap[JobId, Job]:
    entries: dict[JobId, Job | None] = {}
    for old, new in changes:
        if new is not None and belongs(new):
            entries[new.id] = new
        elif old is not None and old.id in subset:
            entries[old.id] = None
    return subset.changed(entries)


def _counts_alike(old: _Indexed, new: _Indexed) -> bool:
    """Most entries change only a job's replicas."""
    return old.spec is new.spec and old.past is new.past and (old.owner, old.is_live) == (new.owner, new.is_live)


def _is_active(job: _Indexed) -> bool:
    return job.is_live and job.is_active


def _is_reserving(job: _Indexed) -> bool:
    return job.is_live and (bool(job.claims) or job.reservation is not None)
