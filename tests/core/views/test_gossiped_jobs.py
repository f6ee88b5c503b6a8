"""Test reconstructing jobs from node records, without the log."""

import pytest

from gpulayer.core.views.gossiped_jobs import as_cluster_state, known_jobs, resolve_known_job
from gpulayer.model.ids import JobId
from gpulayer.model.nodes.node_view import NodeState
from tests.core.views.gossiped import said, seen, table


def test_a_job_has_the_replicas_of_every_node_and_of_each_its_oldest_ready_instance() -> None:
    """The newer one may still be rolled back, so it serves only after the older one was told to stop."""
    jobs = known_jobs(
        table(seen("a", said("j-1", "web", 0), said("j-1", "web", 1, 2)), seen("b", said("j-1", "web", 1)))
    )
    (job,) = jobs.values()
    assert job.name == "web"
    assert {index: (each.node.name, each.attempt) for index, each in job.replicas.items()} == {0: ("a", 1), 1: ("b", 1)}


@pytest.mark.parametrize("state", ["silent", "unsupervised"])
def test_an_instance_on_a_live_node_beats_an_older_one_on_a_node_that_is_away(state: NodeState) -> None:
    jobs = known_jobs(table(seen("a", said("j-1", "web", 0), state=state), seen("b", said("j-1", "web", 0, 2))))
    assert jobs[JobId("j-1")].replicas[0].attempt == 2


def test_in_the_words_of_the_log_each_replica_is_where_its_newest_attempt_is() -> None:
    told = table(seen("a", said("j-1", "web", 0)), seen("b", said("j-1", "web", 2, 3)))
    (job,) = as_cluster_state(known_jobs(told)).jobs.values()
    assert (job.id, job.name, job.is_live) == ("j-1", "web", True)
    assert [(each.last_node, each.attempts) for each in job.replicas] == [("n-a", 1), (None, 0), ("n-b", 3)]


@pytest.mark.parametrize("text", ["web", "j-abc"])
def test_a_name_or_an_id_finds_it(text: str) -> None:
    jobs = known_jobs(table(seen("a", said("j-abc", "web", 0), said("j-xyz", "train", 0))))
    found = resolve_known_job(jobs, text)
    assert found is not None
    assert found.id == "j-abc"


@pytest.mark.parametrize("text", ["", "other", "j-abd", "we", "j-a"])
def test_what_no_record_tells_of_is_not_known(text: str) -> None:
    """A waiting job `we` is in no record, and must not resolve to `web`."""
    assert resolve_known_job(known_jobs(table(seen("a", said("j-abc", "web", 0)))), text) is None


def test_of_one_name_the_job_whose_node_is_there_beats_what_a_silent_one_said_last() -> None:
    old = seen("a", said("j-old", "web", 0, started=9.0), state="silent")
    found = resolve_known_job(known_jobs(table(old, seen("b", said("j-new", "web", 0, started=5.0)))), "web")
    assert found is not None
    assert found.id == "j-new"
