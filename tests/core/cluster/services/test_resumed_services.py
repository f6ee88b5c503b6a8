"""A resumed service gets the directories of the ended one, which then has them no longer."""

import pytest
from msgspec.structs import replace

from gpulayer.core.cluster.services import resumed_services as rules
from gpulayer.model.jobs.files.directories import Directory, NextStart
from gpulayer.model.state.replicas import Replica
from tests.core.cluster.states import Cluster, admit, service, submit, succeeded

NODES = Cluster(admit("n1")).state
ON_N1 = Directory(node="n-n1", attempt=2, revision=1)
START = NextStart(node="n-n1", load="j-old.0.2")
WITH_FILES = Replica(index=0, directory=ON_N1)


def live(name, *replicas, retention=None, **options):
    job = Cluster(submit(service(name, **{"stateful": True} | options))).job(f"j-{name}")
    return replace(job, replicas=replicas or job.replicas, retention=replace(job.retention, **retention or {}))


def ended(name, *replicas, **more):
    return replace(live(name, *replicas, **more), stopping=succeeded(), outcome=succeeded(), ended_at_utc=1.0)


def state_of(*jobs):
    return replace(NODES, jobs={job.id: job for job in jobs})


@pytest.mark.parametrize(
    ("replica", "options", "start"),
    [
        (WITH_FILES, {}, START),
        (WITH_FILES, {"workdir": "/srv"}, NextStart(node="n-n1")),
        (Replica(index=0, next_start=START), {}, START),
    ],
)
def test_the_new_replica_starts_where_the_files_are(replica, options, start):
    earlier = ended("old", replica, **options)
    resumed = rules.with_earlier_files(NODES, earlier, live("new"))
    assert (resumed.replicas, resumed.has_loaded_files) == ((Replica(index=0, next_start=start),), True)
    assert rules.has_files_to_resume(earlier)
    assert not rules.has_files_to_resume(ended("old", replica, stateful=False))
    assert not rules.has_files_to_resume(ended("old", replica, retention={"taken_by": "j-new"}))


@pytest.mark.parametrize(
    ("replica", "why"),
    [
        (Replica(index=0), "never had a directory"),
        (Replica(index=0, next_start=NextStart(node="n-n1")), "never had a directory"),
        (Replica(index=0, directory=replace(ON_N1, node="n-gone")), "has been removed"),
    ],
)
def test_without_its_files_a_service_is_not_resumed(replica, why):
    assert why in rules.with_earlier_files(NODES, ended("old", replica), live("new")).message


def test_a_replica_that_was_scaled_away_stays_away_and_needs_no_node():
    away = Replica(index=1, directory=replace(ON_N1, node="n-gone"), retired=True, outcome=succeeded())
    first, second = rules.with_earlier_files(NODES, ended("old", WITH_FILES, away), live("new")).replicas
    assert (first.retired, second.retired, second.outcome) == (False, True, succeeded())
    assert second.next_start == NextStart(node="n-gone", load="j-old.1.2")

    parked = ended("old", replace(WITH_FILES, retired=True, outcome=succeeded()))
    assert rules.with_earlier_files(NODES, parked, live("new")).replicas == (Replica(index=0, next_start=START),)


def test_a_taken_directory_is_found_with_its_last_taker():
    old = ended("old", WITH_FILES, retention={"taken_by": "j-second"})
    second = ended("second", retention={"taken_by": "j-third"})
    state = state_of(old, second, ended("third"))
    assert "job rerun j-third --resume" in rules.obstacle_to_resuming(state, old).hint
    assert "job keep j-third" in rules.obstacle_to_keeping(state, old).hint

    pruned = state_of(old, second)
    assert "omit --resume" in rules.obstacle_to_resuming(pruned, old).hint
    assert "job list --kept" in rules.obstacle_to_keeping(pruned, old).hint


def test_a_keep_and_a_resume_exclude_each_other():
    old = ended("old", WITH_FILES)
    assert rules.obstacle_to_resuming(state_of(old), old) is None
    other = live("other", Replica(index=0, next_start=replace(START, load="j-else.0.1")))
    assert rules.obstacle_to_keeping(state_of(old, other, live("plain")), old) is None
    new = live("new", Replica(index=0, next_start=START))
    assert "job keep j-new" in rules.obstacle_to_keeping(state_of(old, other, new), old).hint

    kept = ended("old", WITH_FILES, retention={"kept_at_utc": 1.0})
    cancelled = ended("new", Replica(index=0, next_start=START), Replica(index=1, directory=ON_N1))
    assert rules.obstacle_to_resuming(state_of(kept, cancelled), cancelled).hint == (
        "save its files, and release it: gpulayer job files j-old.0 --save j-old.0.tar"
        " && gpulayer job keep j-old --release && gpulayer job rerun j-new --resume"
    )
    assert rules.obstacle_to_resuming(state_of(cancelled), cancelled) is None
