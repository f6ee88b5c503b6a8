"""Measure what usage accounting adds to a commit, and the size and speed of a full ledger."""

import tempfile
import time
from pathlib import Path
from random import Random

from msgspec.structs import replace

from gpulayer.api.scheduling.usage import report
from gpulayer.core.cluster.apply import apply
from gpulayer.core.cluster.commands import LogEntry
from gpulayer.core.usage.meter import hold_changes
from gpulayer.core.usage.spans import Account, Segment, Span
from gpulayer.model.state.features import SUPPORTED_LEVEL
from gpulayer.runtime.storage import usage_db
from tests.core.cluster.states import Cluster, admit, batch, ended, gpu, submit, succeeded

START_MS = 1_800_000_000_000
TASKS_PER_SEGMENT = 5_000
SEGMENT_MS = 6 * usage_db.HOUR_MS


def per_entry(running):
    nodes = (admit(f"n{n}", *(gpu(f"g{n}-{m}") for m in range(8))) for n in range(running // 8))
    cluster = Cluster(*nodes)
    cluster.state = replace(cluster.state, feature_level=SUPPORTED_LEVEL)
    cluster.do(submit(batch("sweep", gpus=1, completions=100_000)))
    while len(cluster.state.instances()) < running:
        cluster.plan()
    state = cluster.state
    entry = LogEntry(index=state.index + 1, term=1, at_utc=state.time_utc, command=ended(succeeded(), job="j-sweep"))
    after = apply(state, entry).state
    for name, call in (("apply", lambda: apply(state, entry)), ("usage", lambda: hold_changes(state, after))):
        begun = time.process_time()
        for _ in range(1000):
            call()
        print(f"{name}, one of {running} running tasks ends: {(time.process_time() - begun) * 1000:.0f} µs")


def full_ledger(path, *, tasks_per_job):
    """Write 600,000 tasks on 20 nodes, which exceeds the limit once."""
    random, costs, size, until = Random(1), [], 0, START_MS
    for number in range(120):
        since, until, spans = until, until + SEGMENT_MS, []
        for task in range(number * TASKS_PER_SEGMENT, (number + 1) * TASKS_PER_SEGMENT):
            job, at = task // tasks_per_job, random.randrange(since, until - 5000)
            account = Account(f"j-{job:012x}", f"sweep-{job}", f"gpu{task % 20}", "NVIDIA H100 80GB HBM3")
            spans.append(Span(account, at, at + 5000, 1000))
        begun = time.process_time()
        usage_db.add(path, [Segment(since, until, tuple(spans))], until)
        costs.append(time.process_time() - begun)
        size = max(size, path.stat().st_size)
    begun, fields = time.process_time(), ["job_id", "job", "node", "model"]
    found = report(usage_db.totals(path, (START_MS, until), fields), (START_MS, until), fields)
    print(
        f"{tasks_per_job} tasks per job: {size / 1e6:.0f} MB; write of {TASKS_PER_SEGMENT} spans "
        f"{sorted(costs)[60] * 1000:.0f} ms, with merging {max(costs):.1f} s; report of {len(found['rows'])} rows "
        f"{time.process_time() - begun:.1f} s; {found['gpu_hours']:.3f} of {600_000 * 5 / 3600:.3f} GPU-hours"
    )


if __name__ == "__main__":
    for running in (8, 1000):
        per_entry(running)
    for tasks_per_job in (100_000, 1):
        with tempfile.TemporaryDirectory() as directory:
            full_ledger(Path(directory) / "usage.db", tasks_per_job=tasks_per_job)
