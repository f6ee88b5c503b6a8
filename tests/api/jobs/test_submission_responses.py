"""Submit, rerun and schedule jobs."""

from tests.api.lab import DAY, START_UTC, Lab

TRAIN = {"name": "train", "command": ["work"]}


def test_a_submit_belongs_to_its_caller_and_warns_if_no_node_can_run_it(snapshot):
    lab = Lab()
    lab.alice.post("/v1/jobs", TRAIN)
    lab.alice.post("/v1/jobs", TRAIN)
    lab.sam.post(f"/v1/jobs?begin_utc={START_UTC + DAY}", {"command": ["python", "eval.py"]})
    lab.sam.post("/v1/jobs", {"command": ["python", "eval.py"], "gpus": 4})
    lab.agent_of(lab.bob).post("/v1/jobs", {**TRAIN, "name": "trial"})
    for more in ({"node": "gpu3"}, {"node": "n-gpu2"}, {"on_nodes": ["zzz"]}, {"nodes": 3}, {"after": ["none"]}):
        lab.bob.post("/v1/jobs", TRAIN | more)
    lab.ran(lab.bob, "broken", exit_code=3)
    lab.bob.post("/v1/jobs", {**TRAIN, "after": ["broken"]})
    lab.bob.post("/v1/jobs", {**TRAIN, "uses": ["qwen"]})
    lab.bob.post("/v1/jobs", {**TRAIN, "kind": "service", "expose_port": 20001})
    assert lab.transcript == snapshot


def test_an_idempotency_key_replays_the_first_response_of_the_same_user(snapshot):
    lab = Lab()
    key = {"idempotency-key": "k1"}
    first = lab.ran(lab.alice, "first")
    asked = {**TRAIN, "after": [first]}
    id = lab.alice.post("/v1/jobs", asked, headers=key)["id"]
    lab.cancel(id)
    lab.alice.quietly.post("/v1/prune")
    lab.note("both jobs are pruned")
    lab.alice.post("/v1/jobs", asked, headers=key)
    lab.alice.post("/v1/jobs", TRAIN, headers=key)
    lab.bob.post("/v1/jobs", TRAIN, headers=key)
    assert lab.transcript == snapshot


def test_a_full_queue_waits_for_the_scheduler_only_if_a_job_is_about_to_start(snapshot):
    lab = Lab()
    lab.ada.quietly.post("/v1/policy", {"limits": {"max_queued_jobs": 2}})
    for client in (lab.alice, lab.bob):
        lab.submit(client, "large", gpus=4)
    lab.submit(lab.alice, "first")
    lab.after(2, lab.settle)
    lab.alice.post("/v1/jobs", {**TRAIN, "gpus": 4}, only=("name",))
    lab.alice.post("/v1/jobs", {**TRAIN, "name": "third"})
    lab.submit(lab.bob, "first")
    lab.note("the scheduler stalls")
    lab.bob.post("/v1/jobs", {**TRAIN, "name": "third"})
    assert lab.transcript == snapshot


def test_a_rerun_repeats_an_ended_job_with_the_given_changes(snapshot):
    lab = Lab()
    lab.run(lab.alice, "live")
    done = lab.ran(lab.alice, "done", timeout_seconds=60)
    lab.alice.post("/v1/jobs/live/rerun")
    lab.bob.post("/v1/jobs/done/rerun")
    for body in (
        {"failed": True},
        {"resume": True},
        {"workdir": "/srv"},
        {"resources": {"name": "x"}},
        {"task": 0},
        {"command": ["other"]},
        {"resources": {"gpus": 2, "timeout_seconds": 90}},
    ):
        lab.alice.post(f"/v1/jobs/{done}/rerun", body)
    lab.ada.post(f"/v1/jobs/{done}/rerun")
    lab.ran(lab.alice, "fixed", workdir="/srv/app")
    lab.alice.post("/v1/jobs/fixed/rerun", {"bundle": "a" * 64})
    assert lab.transcript == snapshot


def test_a_rerun_of_an_array_takes_its_failed_tasks_or_one_task(snapshot):
    lab = Lab()
    id = lab.run(lab.alice, "sweep", completions=3, parallelism=3, max_failures=3)
    lab.finish(id, 3, replica=1)
    lab.alice.post(f"/v1/jobs/{id}/rerun", {"task": 0})
    lab.alice.post(f"/v1/jobs/{id}/rerun", {"task": 1})
    lab.finish(id)
    lab.alice.post(f"/v1/jobs/{id}/rerun", {"failed": True})
    lab.alice.post(f"/v1/jobs/{id}/rerun")
    assert lab.transcript == snapshot


def test_a_schedule_is_created_paused_run_and_removed_by_its_owner(snapshot):
    lab = Lab()
    schedule = {"spec": {"name": "nightly", "command": ["work"]}, "cron": "0 3 * * *"}
    lab.alice.post("/v1/schedules", schedule | {"begin_utc": START_UTC + 3 * DAY})
    lab.alice.post("/v1/schedules", schedule | {"cron": "0 3 31 2 *"})
    lab.alice.post("/v1/schedules", schedule | {"spec": {**TRAIN, "node": "gpu9"}})
    lab.bob.post("/v1/schedules/nightly/pause", only=("code",))
    lab.alice.post("/v1/schedules/nightly/pause")
    lab.wait(10 * DAY)
    lab.alice.post("/v1/schedules/nightly/resume")
    id = lab.alice.post("/v1/schedules/nightly/run")["id"]
    lab.bob.get("/v1/schedules")
    lab.settle()
    lab.finish(id, 3)
    lab.bob.quietly.post("/v1/schedules", schedule | {"spec": schedule["spec"] | {"gpus": 4}})
    lab.rita.get("/v1/schedules")
    lab.bob.post("/v1/schedules/nightly/run")
    lab.ada.delete("/v1/schedules/nightly")
    lab.ada.delete("/v1/schedules/nightly?owner=alice")
    lab.bob.delete("/v1/schedules/nightly")
    lab.bob.delete("/v1/schedules/nightly")
    assert lab.transcript == snapshot


def test_a_job_is_resumed_only_if_a_node_still_has_its_checkpoint(snapshot, tmp_path):
    lab = Lab(directory=tmp_path)
    for name, node in (("near", "gpu1"), ("far", "gpu2")):
        lab.run(lab.alice, name, checkpoint="ckpt", node=node)
        lab.cancel(name)
        lab.alice.post(f"/v1/jobs/{name}/rerun", {"resume": True})
    lab.set_node("gpu2", "silent")
    lab.alice.post("/v1/jobs/far/rerun", {"resume": True})
    assert lab.transcript == snapshot
