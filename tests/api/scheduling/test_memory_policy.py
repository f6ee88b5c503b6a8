"""Which jobs the memory policy covers, and what the admin who sets it is told."""

from tests.api.lab import Lab

ON = {"limit_memory": True}


def is_limited(lab, name):
    return lab.job(name).replicas[0].assignment.is_limited_by_policy


def test_the_policy_covers_the_jobs_that_are_submitted_while_it_is_on():
    lab = Lab()
    lab.set_capabilities("gpu1", unenforced=())
    lab.ran(lab.alice, "first")
    lab.submit(lab.alice, "queued-before")
    lab.ada.post("/v1/policy", ON)
    lab.run(lab.alice, "new")
    lab.run(lab.alice, "explicit", memory_limit_mib=64)
    rerun = lab.alice.post("/v1/jobs/first/rerun", {})["id"]
    lab.settle()
    assert [is_limited(lab, name) for name in ("queued-before", "new", "explicit", rerun)] == [False, True, False, True]
    assert [lab.job(name).spec.requirements.counts_memory_limit for name in ("queued-before", "new")] == [False, True]


def test_a_job_that_is_placed_after_the_policy_has_ended_is_not_limited():
    lab = Lab()
    lab.ada.post("/v1/policy", ON)
    lab.run(lab.alice, "holder", gpus=2, node="gpu1")
    lab.submit(lab.alice, "waiting", gpus=2, node="gpu1")
    lab.ada.post("/v1/policy", {"limit_memory": False})
    lab.finish("holder")
    lab.settle()
    assert not is_limited(lab, "waiting")


def test_the_nodes_that_cannot_enforce_the_policy_are_named(snapshot):
    lab = Lab(3)
    lab.set_capabilities("gpu1", unenforced=(("cpu", "the cpu controller is not mounted"),))
    lab.set_capabilities("gpu2", unenforced=(("memory", "the memory controller is not mounted"),))
    lab.set_capabilities("gpu3", unenforced=None)
    for body in (ON, {"limit_memory": False}):
        lab.ada.post("/v1/policy", body, only=("limit_memory", "unenforced"))
    lab.ada.post("/v1/policy", ON | {"owner": "alice"})
    lab.alice.post("/v1/policy", ON)
    assert lab.transcript == snapshot
