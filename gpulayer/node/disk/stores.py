"""List and remove the items of all the node's stores. Blocks; one thread at a time may call the methods."""

import os
import time
from collections import Counter, defaultdict
from collections.abc import Collection, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import NamedTuple

import structlog
from msgspec.structs import replace

from gpulayer.core.disk.items import Item, Size, Store
from gpulayer.core.disk.pruning import JobFiles
from gpulayer.core.disk.ranks import Kind
from gpulayer.core.disk.results import EndedSandbox, Standings, items_of_sandbox
from gpulayer.core.weights.eviction import Needed
from gpulayer.model.ids import AttemptId, JobId
from gpulayer.model.locations import LOCAL_RESULTS_NAME
from gpulayer.node.disk import pruned_jobs
from gpulayer.runtime.checkpoints.store import CheckpointStore
from gpulayer.runtime.process.sandbox.sandbox_usage import SandboxUsage
from gpulayer.runtime.process.sandbox.sandboxes import Sandboxes, attempt_id
from gpulayer.runtime.storage.chunk_store import ChunkStore
from gpulayer.runtime.storage.local_results import LocalResults
from gpulayer.runtime.storage.removal import usage_below
from gpulayer.runtime.weights import usage as weight_usage
from gpulayer.runtime.weights.store import WeightStore

log = structlog.get_logger()


class Needs(NamedTuple):
    """What the leader has said. None stands for a request that it has not answered."""

    standings: Standings | None
    weights: Needed | None
    bundles: list[str] | None

    @property
    def expiry_utc(self) -> float:
        return max((each.expiry_utc for each in (self.standings, self.weights) if each is not None), default=0.0)


@dataclass(slots=True)
class FileSystem:
    name: str
    path: Path
    items: list[Item] = field(default_factory=list)


class _Protected:
    """The attempts whose sandboxes are no results yet."""

    def __init__(self, live: Container[AttemptId], with_checkpoint: Container[AttemptId]) -> None:
        self._live = live
        self._with_checkpoint = with_checkpoint

    def __contains__(self, attempt: object) -> bool:
        return attempt in self._live or attempt in self._with_checkpoint


class Stores:
    def __init__(
        self,
        data_dir: Path,
        sandboxes: Sandboxes,
        checkpoints: CheckpointStore,
        weights: WeightStore,
        chunks: ChunkStore,
        local_results_dir: Path | None,
    ) -> None:
        self.data_dir = data_dir
        self.sandboxes = sandboxes
        self.weights = weights
        self.chunks = chunks
        self._checkpoints = checkpoints
        self._usage = SandboxUsage(sandboxes)
        self._local_results = LocalResults(local_results_dir or data_dir / LOCAL_RESULTS_NAME)

    def has_weights_and_chunks(self) -> tuple[bool, bool]:
        return self.weights.root.exists(), self.chunks.root.exists()

    def survey_sandboxes(self, live: Container[AttemptId]) -> tuple[list[EndedSandbox], list[AttemptId]]:
        """Return the sandboxes that are results, and the attempts of the others."""
        # One listing costs less than a lookup for each of 100,000 sandboxes.
        with_checkpoint = {each.attempt for each in self._checkpoints.names() if not each.serial}
        ended, others = self._usage.survey(_Protected(live, with_checkpoint))
        # An old sandbox may not name its owner.
        if any(not each.user for each in ended):
            owners = {job.id: job.owner for job in pruned_jobs.read(self.sandboxes)}
            ended = [replace(each, user=owners[each.job]) if each.job in owners else each for each in ended]
        return ended, others

    def survey(
        self,
        ended: Iterable[EndedSandbox],
        others: Iterable[AttemptId],
        running: Collection[AttemptId],
        needs: Needs,
        arrival_kinds: Mapping[str, Kind],
    ) -> dict[int, FileSystem]:
        """Return all items by the number of their device."""
        now_utc = time.time()
        setups = self.sandboxes.setups
        in_sandboxes = [item for each in ended for item in items_of_sandbox(each, needs.standings, now_utc)]
        for attempt in others:
            store: Store = "running" if attempt in running else "checkpoints"
            in_sandboxes.append(Item(store=store, name=str(attempt), kind="in_use", size=self._usage.size_of(attempt)))
        in_sandboxes += setups.items([self.sandboxes.path(each) for each in running], now_utc)
        in_sandboxes += self.sandboxes.caches.items(partial(self.sandboxes.fate_of, running.__contains__))
        in_sandboxes += self._checkpoints.arrivals.items(arrival_kinds, now_utc)
        # The working directories below running/ count towards their sandboxes.
        copies = Size(*usage_below([self._checkpoints.root], without=("running",)))
        return self._grouped(
            {
                "sandboxes": in_sandboxes,
                "checkpoints": [Item(store="checkpoints", name="copies", kind="in_use", size=copies)],
                "weights": weight_usage.items(self.weights, needs.weights),
                "chunks": self.chunks.items(needs.bundles, now_utc),
                LOCAL_RESULTS_NAME: self._local_results.items(),
            }
        )

    def _grouped(self, items: Mapping[str, list[Item]]) -> dict[int, FileSystem]:
        roots = {
            "data": self.data_dir,
            "sandboxes": self.sandboxes.root,
            "checkpoints": self._checkpoints.root,
            "weights": self.weights.root,
            "chunks": self.chunks.root,
            LOCAL_RESULTS_NAME: self._local_results.root,
        }
        found: dict[int, FileSystem] = {}
        for name, path in roots.items():
            try:
                device = os.stat(path).st_dev
            except OSError:
                continue  # nothing has been stored there yet
            found.setdefault(device, FileSystem(name, path)).items += items.get(name, ())
        return found

    def are_as_surveyed(self, victims: Sequence[Item]) -> bool:
        """Measure the results among the victims again. They may have been changed by hand, or be being copied."""
        names = {each.name for each in victims if each.store in ("results", "environments")}
        attempts = filter(None, map(attempt_id, names))
        changed = [each for each in attempts if not self._usage.is_as_surveyed(each)]
        return not changed

    def remove(self, victims: Iterable[Item], live: Container[AttemptId]) -> None:
        """Remove the victims, except those that have come into use since the survey."""
        has_removed_sandbox = False
        for item in victims:
            match item.store:
                case "results":
                    attempt = attempt_id(item.name)
                    if attempt is not None and attempt not in live and attempt not in self._checkpoints:
                        self._usage.remove(attempt, keeps_logs=False)
                        has_removed_sandbox = True
                case "environments":
                    attempt = attempt_id(item.name)
                    if attempt is not None and not self.is_any_in_use(self.sandboxes.users_of(attempt), live):
                        log.info("disk.environment_removed", attempt=item.name, bytes=item.size.bytes)
                        self._usage.remove_environments(attempt)
                case "arriving":
                    self._checkpoints.arrivals.remove(item.name)
                case "weights" | "uploads":
                    weight_usage.remove(self.weights, item)
                case "setups":
                    self.sandboxes.setups.remove(item)
                case "caches":
                    self.sandboxes.caches.remove(item)
                case "bundles":
                    self.chunks.remove(item)
        if has_removed_sandbox:
            self._usage.remove_unowned()

    def discard(self, attempt: AttemptId, live: Container[AttemptId]) -> None:
        """Delete a sandbox's files but not its logs, unless it is in use or being copied."""
        if not self.is_any_in_use([attempt], live):
            self._usage.remove(attempt, keeps_logs=True)
            self._usage.remove_unowned()

    # --- for `job prune` --------------------------------------------------------------------------------------------

    def is_any_in_use(self, attempts: Iterable[AttemptId], live: Container[AttemptId]) -> bool:
        return any(attempt in live or attempt in self._checkpoints for attempt in attempts)

    def measure_sandboxes(self, attempts: Sequence[AttemptId]) -> list[JobFiles]:
        sizes = self._bytes_by_job(attempts)
        return self._job_files(before=sizes, after=sizes)

    def bytes_of_jobs(self, jobs: Container[JobId], live: Container[AttemptId]) -> dict[JobId, int]:
        """Like `measure_sandboxes`, but only those in use are walked. The others have a saved size."""
        ended, others = self.survey_sandboxes(live)
        sizes = self._bytes_by_job(each for each in others if each.replica.job in jobs)
        for sandbox in ended:
            if sandbox.job in jobs:
                sizes[sandbox.job] += sandbox.size.bytes
        return dict(sizes)

    def delete_sandboxes(self, attempts: Sequence[AttemptId], live: Container[AttemptId]) -> list[JobFiles]:
        """Delete those that are neither in use nor being copied."""
        before = self._bytes_by_job(attempts)
        for attempt in attempts:
            if not self.is_any_in_use(self.sandboxes.users_of(attempt), live):
                self._usage.remove(attempt, keeps_logs=False)
        self._usage.remove_unowned()
        return self._job_files(before, after=self._bytes_by_job(attempts))

    def _bytes_by_job(self, attempts: Iterable[AttemptId]) -> Counter[JobId]:
        by_job = defaultdict[JobId, list[AttemptId]](list)
        for attempt in attempts:
            by_job[attempt.replica.job].append(attempt)
        return Counter({job: self._usage.total_size_of(own).bytes for job, own in by_job.items()})

    def _job_files(self, before: Counter[JobId], after: Counter[JobId]) -> list[JobFiles]:
        directory = str(self.sandboxes.root)
        freed = before - after
        return [JobFiles(job=job, directory=directory, left_bytes=after[job], freed_bytes=freed[job]) for job in before]
