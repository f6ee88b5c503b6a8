"""A job's warnings stay small for a sweep of any size, and cover every task that has reported one."""

from gpulayer.core.cluster.commands import WarnJob
from gpulayer.core.cluster.jobs.job_warnings import RANGES_MAX, TEXTS_PER_CODE_MAX, warn_job
from gpulayer.model import ranges
from tests.core.cluster.batches import Batches
from tests.core.cluster.states import batch


def test_warnings_are_merged_and_bounded():
    cluster = Batches(1)
    cluster.start(batch("sweep"))
    state = cluster.state
    indices = range(0, 3000, 3)
    for index in (*indices, 0):
        report = WarnJob(job="j-sweep", replica=index, attempt=1, code="code_changed", text=f"file {index % 7}")
        state = warn_job(state, report).state
    warnings = state.jobs["j-sweep"].warnings
    assert len(warnings) == TEXTS_PER_CODE_MAX + 1
    assert max(len(each.replicas) for each in warnings) == 2 * RANGES_MAX
    assert {index for each in warnings for index in ranges.members(each.replicas)} >= set(indices)
