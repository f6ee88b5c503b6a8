"""Job numbers, and requeues on request."""

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster import commands as cmd
from gpulayer.core.views.resolve import resolve_job, resolve_job_or_replica
from gpulayer.model.access.principal import Principal
from gpulayer.model.errors import InvalidRequest, NotFound
from gpulayer.model.jobs.names.job_numbers import FIRST_NUMBER, NUMBERS_END
from gpulayer.model.state.cluster import ClusterState
from gpulayer.wire.codec import decode, encode
from tests.core.cluster.states import CANCELLED, Cluster, admit, batch, ended, service, submit, succeeded


def cluster_at(level, **fields):
    cluster = Cluster(admit("n0"), admit("n1"))
    cluster.state = replace(cluster.state, feature_level=level, **fields)
    return cluster


def numbers(cluster):
    return {job.name: job.number for job in cluster.state.jobs.values()}


def test_an_array_gets_a_block_and_no_number_is_given_again_after_a_snapshot():
    cluster = cluster_at(3)
    cluster.do(submit(service("a")), submit(batch("b", completions=10)), submit(batch("c")))
    assert numbers(cluster) == {"a": 1024, "b": 1025, "c": 1035}
    cluster.do(cmd.StopJob(job="j-c", reason=CANCELLED), cmd.ForgetJobs(jobs=("j-c",)))
    cluster.state = decode(ClusterState, encode(cluster.state))
    cluster.do(submit(batch("d")))
    assert numbers(cluster) == {"a": 1024, "b": 1025, "d": 1036}


def test_numbers_wrap_around_and_skip_the_jobs_that_remain():
    cluster = cluster_at(3, next_job_number=FIRST_NUMBER + 3)
    cluster.do(submit(batch("kept", completions=2)))
    cluster.state = replace(cluster.state, next_job_number=NUMBERS_END - 2)
    cluster.do(submit(batch("last")), submit(batch("a", completions=2)), submit(batch("b", completions=2)))
    assert numbers(cluster) == {"kept": 1027, "last": NUMBERS_END - 2, "a": 1024, "b": 1029}


def test_a_number_names_a_job_or_a_task_unless_it_is_a_name():
    cluster = cluster_at(3)
    cluster.do(submit(batch("sweep", completions=5), owner="ann"), submit(batch("single"), owner="ann"))
    cluster.do(submit(batch("1029"), owner="bob"))
    found = {text: resolve_job_or_replica(cluster.state, text) for text in ("1024", "1024_0", "1024.1", "1027", "1029")}
    assert {text: (job.name, index) for text, (job, index) in found.items()} == {
        "1024": ("sweep", None),
        "1024_0": ("sweep", 0),
        "1024.1": ("sweep", 1),
        "1027": ("sweep", 3),
        "1029": ("1029", None),
    }
    assert resolve_job(cluster.state, "1029", Principal(owner="ann")).name == "single", (
        "another owner's name takes nobody's number"
    )
    with pytest.raises(InvalidRequest, match="1027 is task 3 of the array sweep"):
        resolve_job(cluster.state, "1027")
    for text in ("1024_5", "1025_0", "1029_0", "1031"):
        with pytest.raises(NotFound):
            resolve_job_or_replica(cluster.state, text)


def test_a_loop_of_requeues_slows_down_and_uses_no_retry():
    cluster, pauses = cluster_at(3), []
    cluster.do(submit(batch("loop", slurm=True)))
    for attempt in range(1, 10):
        cluster.plan()
        request = cmd.RequeueAttempts(job="j-loop", attempts=((0, attempt),))
        cluster.do(request, request, ended(succeeded(), job="j-loop", attempt=attempt), seconds_later=0)
        (replica,) = cluster.job("j-loop").replicas
        assert (replica.outcome, replica.retries, replica.requeues) == (None, 0, attempt)
        pauses.append(max(0, replica.retry_at_utc - cluster.state.time_utc))
        cluster.do(cmd.EndBackoff(job="j-loop", until_utc=replica.retry_at_utc))
    assert pauses == [0, 1, 2, 5, 15, 30, 60, 60, 60]
