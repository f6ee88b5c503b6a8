"""Derive GPU usage from the replicated state (docs/reference/usage.md).

An instance holds its GPUs from its assignment, or from the arrival of its files, until the assignment is removed.
`hold_changes` compares the states before and after an entry, so it needs no knowledge of commands. A Meter turns the
changes of the committed entries into segments.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from operator import indexOf, is_not
from typing import TypeAlias

from msgspec import Struct
from msgspec.structs import replace

from gpulayer.core.usage.spans import Account, Refund, Segment, Span, clipped, to_ms
from gpulayer.model.ids import AttemptId
from gpulayer.model.jobs.replicas.replica import Assignment
from gpulayer.model.scheduling.idle_holds import idle_holds, is_refund_due
from gpulayer.model.shared_map import differences
from gpulayer.model.state.cluster import ClusterState, Job
from gpulayer.model.state.replicas import Replica

UNKNOWN = "unknown"
Held: TypeAlias = tuple[tuple[Account, int], ...]
"""An instance's milli-GPUs, with one account for each GPU model."""


class HoldChange(Struct, frozen=True):
    """An instance has taken its GPUs or, if `held` is empty, has released them."""

    at_ms: int
    attempt: AttemptId | None
    """None if cluster time was set back to `at_ms`, which concerns every hold."""
    held: Held = ()


UsageChange: TypeAlias = HoldChange | Refund


def hold_changes(before: ClusterState, after: ClusterState) -> list[HoldChange]:
    """Return the holds that one entry began and ended."""
    changes: list[HoldChange] = []
    if after.time_utc < before.time_utc:
        changes.append(HoldChange(to_ms(after.time_utc), None))
    for old, new in differences(before.job_table.active, after.job_table.active):
        had, has = map(_holders, _changed(old.replicas if old else (), new.replicas if new else ()))
        at_ms = to_ms(after.time_utc)
        if old is not None and new is not None and old.owner != new.owner:
            # Every hold ends, and begins again for the new owner.
            changes += [HoldChange(at_ms, attempt) for attempt in _holders(old.replicas)]
            had, has = {}, _holders(new.replicas)
        changes += [HoldChange(at_ms, attempt) for attempt in had if attempt not in has]
        if new is not None:
            changes += [
                HoldChange(at_ms, id, _held(after, new, instance)) for id, instance in has.items() if id not in had
            ]
    return changes


def refunds_of(before: ClusterState, after: ClusterState) -> list[Refund]:
    """Return the refunds that one entry has granted."""
    if before.nodes is after.nodes:
        return []
    return [
        Refund(hold.job, node.name, (to_ms(hold.since_utc), to_ms(hold.until_utc)))
        for node in after.nodes.values()
        if node.downtime is not None and is_refund_due(before, node.id, node.downtime)
        for hold in idle_holds(after, node.id, node.downtime)
    ]


def interrupted_holds(state: ClusterState, since_utc: float) -> list[HoldChange]:
    """Return the changes that leave out the time from `since_utc` to the state's."""
    return [
        change
        for job in state.job_table.active.values()
        for id, instance in _holders(job.replicas).items()
        for change in (
            HoldChange(to_ms(since_utc), id),
            HoldChange(to_ms(state.time_utc), id, _held(state, job, instance)),
        )
    ]


def _changed(old: Sequence[Replica], new: Sequence[Replica]) -> tuple[list[Replica], list[Replica]]:
    """Drop the replicas that both sides share. An entry usually changes one of an array's thousand tasks."""
    head = _shared_length(old, new)
    old = old[head:][::-1]
    new = new[head:][::-1]
    tail = _shared_length(old, new)
    old = old[tail:]
    new = new[tail:]
    shared = set(map(id, old)).intersection(map(id, new))
    return [each for each in old if id(each) not in shared], [each for each in new if id(each) not in shared]


def _shared_length(old: Sequence[Replica], new: Sequence[Replica]) -> int:
    return indexOf(chain(map(is_not, old, new, strict=False), (True,)), True)


def _holders(replicas: Iterable[Replica]) -> dict[AttemptId, Assignment]:
    instances = (instance for replica in replicas for instance in replica.instances)
    return {each.id: each for each in instances if each.devices and not each.awaits_files}


def _held(state: ClusterState, job: Job, instance: Assignment) -> Held:
    node = state.nodes.get(instance.node)
    models = {device.uuid: device.model for device in node.capabilities.accelerators} if node else {}
    milli: dict[str, int] = {}
    for share in instance.devices:
        model = models.get(share.uuid) or UNKNOWN
        milli[model] = milli.get(model, 0) + share.milli
    name = node.name if node else UNKNOWN
    return tuple((Account(job.id, job.name, name, model, job.owner), milli[model]) for model in milli)


class Meter:
    """The usage from one state on. The caller provides the changes of every later entry, in log order."""

    def __init__(self, state: ClusterState) -> None:
        self.since_ms = self.until_ms = to_ms(state.time_utc)
        self._ended: list[Span] = []
        self._holds = {
            attempt: HoldChange(self.since_ms, attempt, _held(state, job, instance))
            for job in state.job_table.active.values()
            for attempt, instance in _holders(job.replicas).items()
        }

    def advance(self, changes: Iterable[HoldChange], time_utc: float) -> None:
        for change in changes:
            if change.attempt is None:
                self._rewind(change.at_ms)
                continue
            if (begun := self._holds.pop(change.attempt, None)) is not None:
                self._ended += self._spans(begun, change.at_ms)
            if change.held:
                self._holds[change.attempt] = change
        self.until_ms = to_ms(time_utc)

    def _rewind(self, now_ms: int) -> None:
        self.since_ms = min(self.since_ms, now_ms)
        self._ended = list(clipped(self._ended, (self.since_ms, now_ms)))
        self._holds = {id: replace(hold, at_ms=min(hold.at_ms, now_ms)) for id, hold in self._holds.items()}

    def peek(self, until_ms: int) -> Segment:
        """Return the usage since the last cut, assuming that the current holds last until `until_ms`."""
        until_ms = max(until_ms, self.until_ms)
        current = (span for begun in self._holds.values() for span in self._spans(begun, until_ms))
        return Segment(self.since_ms, until_ms, (*self._ended, *current))

    def cut(self) -> Segment:
        """Return the usage from the last cut to the last entry. No later entry can change it."""
        segment = self.peek(self.until_ms)
        self.since_ms = self.until_ms
        self._ended = []
        return segment

    def _spans(self, begun: HoldChange, until_ms: int) -> Iterator[Span]:
        since_ms = max(begun.at_ms, self.since_ms)
        if since_ms < until_ms:
            for account, milli in begun.held:
                yield Span(account, since_ms, until_ms, milli)
