"""Prune ended jobs, and keep their results."""

import pytest

from gpulayer.core.disk.pruning import ended_job
from tests.api.lab import HOUR, Lab


@pytest.fixture(scope="module")
def with_ended_jobs():
    lab = Lab()
    lab.ran(lab.alice, "old")
    lab.ran(lab.bob, "same")
    lab.wait(2 * HOUR)
    lab.ran(lab.alice, "same", exit_code=3)
    lab.ran(lab.sam, "report")
    lab.ran(lab.agent_of(lab.alice), "old")
    lab.run(lab.alice, "live")
    return lab


@pytest.mark.parametrize(
    ("caller", "body", "expected"),
    [
        ("alice", {}, ["alice/old", "alice/same", "alice/old"]),
        ("bob", {}, ["bob/same"]),
        ("ada", {}, ["alice/old", "bob/same", "alice/same", "sam/report", "alice/old"]),
        ("ada", {"state": "failed"}, ["alice/same"]),
        ("ada", {"owner": "bob"}, ["bob/same"]),
        ("ada", {"older_than_seconds": HOUR}, ["alice/old", "bob/same"]),
        ("ada", {"jobs": ["same"]}, ["bob/same", "alice/same"]),
        ("ada", {"jobs": ["same"], "owner": "alice"}, ["alice/same"]),
        ("ada", {"jobs": []}, []),
        ("alice", {"jobs": ["old"]}, ["alice/old"]),
        ("ada", {"free": True}, []),
        ("sam", {"free": True}, ["sam/report"]),
        ("ada", {"free": True, "owner": "bob"}, ["bob/same"]),
    ],
)
def test_a_prune_selects_the_ended_jobs_that_its_caller_means(with_ended_jobs, caller, body, expected):
    client = getattr(with_ended_jobs, caller).quietly
    details = client.post("/v1/prune", {**body, "dry_run": True})["details"]
    assert [f"{each['owner']}/{each['name']}" for each in details] == expected


def test_a_prune_reports_the_files_on_each_node_and_the_nodes_that_did_not_answer(snapshot):
    lab = Lab(3)
    lab.ran(lab.alice, "near", node="gpu2")
    lab.ran(lab.alice, "far", node="gpu3")
    lab.nodes["gpu2"].disk.job_bytes = 1000
    lab.set_node("gpu3", "silent")
    lab.alice.post("/v1/prune", {"dry_run": True})
    pruned = ended_job(lab.job("near"))
    lab.alice.post("/v1/prune", {"jobs": ["near"]})
    lab.nodes["gpu2"].disk.pruned = [pruned]
    lab.bob.post("/v1/prune", {"free": True})
    lab.alice.post("/v1/prune", {"free": True})
    assert lab.transcript == snapshot


def test_a_named_job_that_must_stay_is_refused_with_the_reason(snapshot):
    lab = Lab(1)
    lab.run(lab.alice, "live")
    done = lab.ran(lab.alice, "done")
    lab.ran(lab.alice, "kept")
    lab.alice.quietly.post("/v1/jobs/kept/keep")
    lab.alice.post("/v1/prune", {"jobs": ["live"]})
    lab.alice.post("/v1/prune", {"jobs": ["kept"]})
    lab.bob.post("/v1/prune", {"jobs": ["done"]})
    lab.ada.post("/v1/prune", {"jobs": ["done"], "free": True})
    lab.submit(lab.alice, "reader", command=[f"/d/sandboxes/{done}.0.1/work/run"])
    lab.alice.post("/v1/prune", {"jobs": ["done"], "free": True})
    lab.alice.post("/v1/prune")
    assert lab.transcript == snapshot


def test_the_files_of_a_stateful_service_are_deleted_early_only_by_its_id(snapshot):
    lab = Lab(1)
    id = lab.serve(lab.alice, "db", stateful=True)
    lab.cancel(id)
    for body in ({}, {"jobs": ["db"], "free": True}, {"jobs": [id]}, {"jobs": [id], "free": True}):
        lab.alice.post("/v1/prune", body)
    assert lab.transcript == snapshot


def test_results_are_kept_within_the_limit_and_an_agent_cannot_release_them(snapshot):
    lab = Lab()
    agent = lab.agent_of(lab.alice)
    lab.ran(agent, "train")
    disk = lab.nodes["gpu1"].disk
    disk.job_bytes = 2**42
    agent.post("/v1/jobs/train/keep")
    disk.job_bytes = 0
    agent.post("/v1/jobs/train/keep")
    agent.post("/v1/jobs/train/keep", {"kept": False})
    lab.note("the limit is lowered")
    disk.job_bytes = 2**42
    lab.alice.post("/v1/jobs/train/keep")
    lab.alice.post("/v1/jobs/train/keep", {"kept": False})
    assert lab.transcript == snapshot
