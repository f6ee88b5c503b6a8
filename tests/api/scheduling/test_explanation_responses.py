"""Ask where a job would be placed, how many replicas fit, and why a job is where it is."""

from tests.api.lab import Lab

DRY_RUN = "/v1/jobs?dry_run=true"
VERDICT = ("fits", "summary")


def spec(**more):
    return {"name": "trial", "command": ["work"], **more}


def test_a_dry_run_names_the_nodes_and_gpus_or_the_obstacles(snapshot):
    lab = Lab()
    lab.run(lab.bob, "busy", gpus=2, node="gpu1", timeout_seconds=600)
    lab.alice.post(DRY_RUN, spec(gpus=1))
    lab.alice.post(DRY_RUN, spec(gpus=2, node="gpu1"))
    lab.alice.post(DRY_RUN, spec(gpus=4))
    lab.alice.post(DRY_RUN, spec(gpus=2, kind="service", replicas=2), only=VERDICT)
    lab.alice.post(DRY_RUN, spec(gpus=1, completions=5, parallelism=5), only=VERDICT)
    lab.bob.post(DRY_RUN, spec(name="busy"))
    lab.alice.post(DRY_RUN, spec(secrets=["KEY"]))
    lab.ada.quietly.post("/v1/policy", {"limits": {"max_priority": 50}})
    lab.alice.post(DRY_RUN, spec(priority=90))
    assert lab.transcript == snapshot


def test_a_dry_run_names_the_jobs_that_it_would_preempt(snapshot):
    lab = Lab(1)
    lab.run(lab.bob, "spare", gpus=2, preemptible=True, priority=10)
    lab.ada.post(DRY_RUN, spec(gpus=2, priority=90), only=VERDICT)
    assert lab.transcript == snapshot


def test_a_dry_run_says_what_the_job_would_wait_for(snapshot):
    lab = Lab()
    lab.run(lab.alice, "live")
    lab.run(lab.alice, "sweep", completions=2)
    lab.ran(lab.alice, "done")
    lab.ran(lab.alice, "broken", exit_code=3)
    lab.submit(lab.alice, "llm", kind="service", expose=True, model=["qwen"])
    for more in (
        {"after": ["live"]},
        {"after_any": ["live"]},
        {"after": ["done"]},
        {"after": ["broken"]},
        {"after_each": ["sweep"], "completions": 2},
        {"uses": ["qwen"]},
    ):
        lab.alice.post(DRY_RUN, spec(**more), only=VERDICT)
    assert lab.transcript == snapshot


def test_long_lists_of_nodes_are_cut_short(snapshot):
    lab = Lab(7)
    lab.alice.post(DRY_RUN, spec(kind="service", replicas=7), only=VERDICT)
    lab.run(lab.alice, "train")
    why = lab.alice.quietly.get("/v1/jobs/train/explain")["replicas"][0]["why"]
    assert "fits on gpu1, gpu2, gpu3, gpu4, gpu5 and 2 more" in why
    assert lab.transcript == snapshot


def test_the_free_capacity_is_counted_in_replicas_of_a_job(snapshot):
    lab = Lab()
    lab.run(lab.bob, "busy", gpus=2, node="gpu1")
    lab.alice.post("/v1/resources/fits", spec(gpus=0.5, kind="service", spread="any"))
    lab.alice.post("/v1/resources/fits", spec(gpus=1, after=["busy"]))
    lab.alice.post("/v1/resources/fits", spec(node="gpu9"))
    assert lab.transcript == snapshot


def test_an_explanation_has_the_decision_and_the_history_of_each_replica(snapshot):
    lab = Lab()
    lab.ran(lab.alice, "done", node="gpu2")
    lab.serve(lab.alice, "web", gpus=2, replicas=3)
    lab.alice.get("/v1/jobs/web/explain")
    lab.alice.get("/v1/jobs/done/explain")
    lab.submit(lab.alice, "next")
    lab.alice.get("/v1/jobs/next/explain")
    lab.submit(lab.alice, "later", after=["next"])
    lab.bob.get("/v1/jobs/later/explain")
    lab.submit(lab.alice, "never")
    lab.cancel("never")
    lab.alice.get("/v1/jobs/never/explain", only=("replicas",))
    lab.set_node("gpu2", "silent")
    lab.alice.get("/v1/jobs/web.1/explain?then=true", only=("replicas",))
    assert lab.transcript == snapshot
