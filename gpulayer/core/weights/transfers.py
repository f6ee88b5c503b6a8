"""Tell each node what to fetch and from where, and keep the progress. Pure; runs on the leader.

The nodes that fetch one set form a chain. Each copies from the one before it, even while that one is still receiving,
so no node sends more than one copy. Only the first asks the hub, and only while no node has the whole set.
"""

from collections import Counter
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from gpulayer.core.weights.wants import Want
from gpulayer.model.ids import NodeId
from gpulayer.model.meter import progress_text
from gpulayer.model.reasons.files import FETCHING, WEIGHTS_UNAVAILABLE
from gpulayer.model.reasons.reason import Reason
from gpulayer.model.trees.weights import parse_reference
from gpulayer.model.units import NEVER, Instant, format_bytes

PER_NODE_MAX = 2
SOURCES_MAX = 3
# By the number of failures in a row.
RETRY_SECONDS = (2.0, 10.0, 60.0, 300.0)
# The node itself waits for as long as the hub has asked, so a retry costs the hub nothing.
RATE_LIMITED_RETRY_SECONDS = 5.0
# The node cannot store the set, so another node should take its place.
NODE_FAILURES = ("disk_full", "storage_failed")
# The weight of the latest second in the rate.
_RATE_SHARE = 0.3


class Task(NamedTuple):
    want: Want
    sources: tuple[NodeId, ...]
    may_download: bool


@dataclass(slots=True)
class Progress:
    done_bytes: int = 0
    total_bytes: int = 0
    bytes_per_second: float = 0.0
    at: Instant = NEVER
    failure: Reason | None = None
    """The last failure, until the transfer advances again."""
    failures: int = 0
    retry_at: float = 0.0
    is_required: bool = False
    """Whether the latest attempt began as a required copy. Only those may evict the spare copies of other jobs."""
    has_begun: bool = False

    @property
    def is_unstorable(self) -> bool:
        return self.failure is not None and self.failure.code in NODE_FAILURES

    @property
    def seconds_left(self) -> float | None:
        is_known = self.total_bytes > 0 and self.bytes_per_second > 1  # an installation has no total
        return (self.total_bytes - self.done_bytes) / self.bytes_per_second if is_known else None

    def __str__(self) -> str:
        return (
            progress_text(self.done_bytes, self.total_bytes, self.bytes_per_second) if self.total_bytes else "starting"
        )


class Transfers:
    def __init__(self) -> None:
        self.progress: dict[tuple[str, NodeId], Progress] = {}
        """By reference and node, in the order in which they began, which is that of the chains."""
        self._kept: set[tuple[str, NodeId]] = set()
        """The copies that nodes could not evict in the last round."""

    def failed(self, now: Instant) -> dict[tuple[str, NodeId], bool]:
        """Return what nodes could not store and will not try again yet, and whether it was required."""
        return {
            key: each.is_required for key, each in self.progress.items() if each.is_unstorable and now < each.retry_at
        }

    def under_way(self) -> set[tuple[str, NodeId]]:
        return {key for key, each in self.progress.items() if each.failure is None}

    def tasks(
        self, wants: Collection[Want], holders: Mapping[str, Collection[NodeId]], leader: NodeId, now: Instant
    ) -> dict[NodeId, list[Task]]:
        """Return each node's tasks. `wants` has only live nodes, and `holders` those that have each reference."""
        missing = {(want.reference, want.node): want for want in wants if want.node not in holders[want.reference]}
        for (reference, _), want in list(missing.items()):
            # The leader has reached the hub at the submit, so it downloads for nodes that cannot.
            if not holders[reference] and all(self._is_offline(key) for key in missing if key[0] == reference):
                missing.setdefault((reference, leader), want._replace(node=leader))
        self.progress = {
            key: each
            for key, each in self.progress.items()
            if key in missing or (now < each.retry_at and key[1] not in holders.get(key[0], ()))
        }
        self._end_backoffs(wants, holders, now)
        counts = Counter[NodeId]()
        active = set()
        for key in sorted(missing, key=lambda key: (not missing[key].is_required, key not in self.progress)):
            is_due = key not in self.progress or now >= self.progress[key].retry_at
            if is_due and counts[key[1]] < PER_NODE_MAX:
                counts[key[1]] += 1
                active.add(key)
                if not (progress := self.progress.setdefault(key, Progress())).has_begun:
                    progress.has_begun, progress.is_required = True, missing[key].is_required
        chains: dict[str, list[NodeId]] = {}
        found: dict[NodeId, list[Task]] = {}
        for key in sorted((key for key in self.progress if key in active), key=self._is_offline):
            reference, node = key
            chain = chains.setdefault(reference, [])
            sources = (*reversed(chain[-SOURCES_MAX:]), *sorted(holders[reference])[:SOURCES_MAX])
            found.setdefault(node, []).append(Task(missing[key], sources, may_download=not sources))
            chain.append(node)
        return found

    def _end_backoffs(self, wants: Collection[Want], holders: Mapping[str, Collection[NodeId]], now: Instant) -> None:
        """Retry at once where a node that had no space may evict more than it could then."""
        required = {(want.reference, want.node) for want in wants if want.is_required}
        freed = {node for _, node in self._kept - required}
        self._kept = {(reference, node) for reference, node in required if node in holders[reference]}
        for key, each in list(self.progress.items()):
            if each.is_unstorable and each.is_required and key[1] in freed:
                each.retry_at = min(each.retry_at, now)
            elif each.is_unstorable and not each.is_required and not each.has_begun and key in required:
                del self.progress[key]

    def _is_offline(self, key: tuple[str, NodeId]) -> bool:
        failure = self.progress[key].failure if key in self.progress else None
        return failure is not None and failure.code == "hub_unreachable"

    def reported(self, reference: str, node: NodeId, done: int, total: int, now: Instant) -> None:
        if (progress := self.progress.get((reference, node))) is None:
            return
        if progress.at != NEVER and now > progress.at:
            seconds = now - progress.at
            rate = max(0, done - progress.done_bytes) / seconds
            share = min(1.0, _RATE_SHARE * seconds)
            progress.bytes_per_second += (rate - progress.bytes_per_second) * (
                share if progress.bytes_per_second else 1
            )
            if rate and progress.failure is not None and progress.failure.code != "wrong_checksum":
                progress.failure = None
                progress.failures = 0
        progress.done_bytes = done
        progress.total_bytes = total
        progress.at = now

    def fail(self, reference: str, node: NodeId, failure: Reason, now: Instant) -> None:
        if (progress := self.progress.pop((reference, node), None)) is None:
            return
        failures = progress.failures + 1
        # A full disk stays full, and meanwhile the job should get its weights elsewhere.
        step = max(failures, 3 if failure.code in NODE_FAILURES else 1)
        retry_at = now + RETRY_SECONDS[min(step, len(RETRY_SECONDS)) - 1]
        if failure.code in ("hub_rate_limited", "hub_listing"):
            failures = progress.failures
            retry_at = now + RATE_LIMITED_RETRY_SECONDS
        self.progress[reference, node] = Progress(
            total_bytes=progress.total_bytes,
            failure=failure,
            failures=failures,
            retry_at=retry_at,
            is_required=progress.is_required,
        )

    def reason(
        self, references: Collection[str], names: Mapping[NodeId, str], *, may_name: Callable[[str], bool]
    ) -> Reason | None:
        """Return how the transfer that is furthest is doing, or else why the last one failed.

        `may_name` says whether the reader may learn a reference's name and files.
        """
        own = [(key, each) for key, each in self.progress.items() if key[0] in references]
        if not own:
            return None
        (reference, node), progress = min(own, key=lambda each: (each[1].failure is not None, -each[1].done_bytes))
        is_named = may_name(reference)
        where = names.get(node, node)
        what = parse_reference(reference).name if is_named else "its weights"
        if (failure := progress.failure) is not None and not is_named:
            # The failure's text and hint may quote the hub, or name a file.
            text = f"cannot fetch {what} to {where} ({failure.code})"
            return WEIGHTS_UNAVAILABLE.reason(text, hint="`gpulayer job status JOB` shows its owner why")
        if failure is not None:
            text = f"cannot fetch {what} to {where}: {failure.text}"
            return WEIGHTS_UNAVAILABLE.reason(text, hint=f"{failure.hint}; it is retried automatically")
        if reference.startswith("env://"):
            so_far = f": {format_bytes(progress.done_bytes)} so far" if progress.done_bytes else ""
            return FETCHING.reason(f"installing {what} on {where}{so_far}")
        return FETCHING.reason(f"fetching {what} to {where}: {progress}")
