"""Cancel, restart, scale, stop, hold and release jobs: the whole responses, and the commands that they commit."""

from gpulayer.model.reasons.reason import Reason
from tests.api.lab import Lab


def test_a_cancel_names_its_caller_and_reports_the_state_afterwards(snapshot):
    lab = Lab()
    lab.serve(lab.alice, "web")
    lab.serve(lab.alice, "db", stateful=True)
    lab.submit(lab.alice, "queued")
    lab.bob.post("/v1/jobs/web/cancel")
    lab.rita.post("/v1/jobs/web/cancel")
    lab.carl.post("/v1/jobs/web/cancel")
    lab.alice.post("/v1/jobs/web/cancel")
    lab.ada.at("gpu2").post("/v1/jobs/web/cancel", {"force": True})
    lab.alice.post("/v1/jobs/queued/cancel")
    lab.alice.post("/v1/jobs/db/cancel")
    lab.alice.post("/v1/jobs/wbe/cancel")
    assert lab.transcript == snapshot


def test_a_restart_takes_the_named_replicas_or_all_that_can_be_reached(snapshot):
    lab = Lab()
    lab.serve(lab.alice, "web", replicas=2)
    lab.alice.post("/v1/jobs/web/restart")
    lab.alice.post("/v1/jobs/web.1/restart")
    lab.alice.post("/v1/jobs/web.1/restart", {"replicas": [1, 1]})
    lab.alice.post("/v1/jobs/web.1/restart", {"replicas": [0]})
    lab.alice.post("/v1/jobs/web/restart", {"replicas": [0]})
    lab.alice.post("/v1/jobs/web/restart", {"replicas": [0, 5]})
    lab.set_node("gpu2", "suspect")
    lab.alice.post("/v1/jobs/web/restart")
    lab.set_node("gpu2", "silent")
    lab.alice.post("/v1/jobs/web/restart")
    lab.alice.post("/v1/jobs/web.0/restart")
    lab.alice.post("/v1/jobs/web.1/restart")
    assert lab.transcript == snapshot


def test_a_job_that_cannot_restart_gets_the_command_that_would_help(snapshot):
    lab = Lab()
    lab.run(lab.alice, "train")
    lab.ran(lab.alice, "done")
    lab.ran(lab.alice, "sweep", completions=2)
    for name in ("parked", "held", "gone"):
        lab.serve(lab.alice, name)
    lab.alice.quietly.post("/v1/jobs/parked/scale", {"replicas": 0})
    lab.alice.quietly.post("/v1/jobs/held/hold")
    lab.alice.quietly.post("/v1/jobs/gone/cancel")
    lab.settle()
    lab.submit(lab.alice, "queued", kind="service")
    for name in ("train", "done", "sweep", "parked", "held", "gone", "queued"):
        lab.alice.post(f"/v1/jobs/{name}/restart")
    assert lab.transcript == snapshot


def test_scaling_reports_the_replicas_that_it_adds_and_stops(snapshot):
    lab = Lab()
    lab.serve(lab.alice, "web")
    for replicas in (2, 2, 3, 1, 0, 0, 1, -1):
        lab.alice.post("/v1/jobs/web/scale", {"replicas": replicas})
    assert lab.transcript == snapshot


def test_scaling_down_stops_unready_replicas_first_and_busy_ones_only_if_it_must(snapshot):
    lab = Lab()
    lab.serve(lab.alice, "web", replicas=5, spread="any")
    lab.set_status("web", 0, state="starting")
    for busy in (1, 2):
        lab.set_status("web", busy, state="unready", reason=Reason(code="too_busy"))
    for replicas in (4, 3, 1):
        lab.alice.post("/v1/jobs/web/scale", {"replicas": replicas})
        lab.settle()
    assert lab.transcript == snapshot


def test_one_replica_is_stopped_unless_that_leaves_a_gap_in_the_ranks(snapshot):
    lab = Lab()
    lab.serve(lab.alice, "web", replicas=3, spread="any")
    lab.serve(lab.alice, "ranks", replicas=3, spread="any", on_worker_loss="service")
    lab.alice.post("/v1/jobs/web/stop", {"replica": 0})
    lab.alice.post("/v1/jobs/web/stop", {"replica": 1, "shrink": True})
    lab.alice.post("/v1/jobs/web/stop", {"replica": 7})
    lab.alice.post("/v1/jobs/ranks/stop", {"replica": 1, "shrink": True})
    lab.alice.post("/v1/jobs/ranks/stop", {"replica": 2, "shrink": True})
    lab.alice.post("/v1/jobs/ranks/scale", {"replicas": 1})
    assert lab.transcript == snapshot


def test_a_service_is_held_replica_by_replica(snapshot):
    lab = Lab()
    lab.serve(lab.alice, "web", replicas=3, spread="any")
    lab.alice.post("/v1/jobs/web/release")
    lab.alice.post("/v1/jobs/web/hold")
    lab.alice.post("/v1/jobs/web/hold", {"replica": 2})
    lab.alice.post("/v1/jobs/web/hold", {"replica": 1})
    lab.alice.post("/v1/jobs/web/hold", {"replica": 3})
    lab.alice.post("/v1/jobs/web/release", {"replica": 1})
    lab.alice.post("/v1/jobs/web/release")
    lab.submit(lab.alice, "queued", kind="service")
    lab.alice.post("/v1/jobs/queued/hold")
    assert lab.transcript == snapshot


def test_a_batch_job_is_held_as_a_whole(snapshot):
    lab = Lab()
    lab.submit(lab.alice, "train")
    lab.submit(lab.alice, "pair", replicas=2)
    lab.alice.post("/v1/jobs/train/release")
    lab.alice.post("/v1/jobs/train/hold", {"replica": 1})
    lab.alice.post("/v1/jobs/train/hold", {"replica": 0})
    lab.alice.post("/v1/jobs/train/release")
    lab.alice.post("/v1/jobs/pair/hold", {"replica": 1})
    lab.alice.post("/v1/jobs/pair/hold")
    lab.alice.post("/v1/jobs/pair/release", {"replica": 1})
    assert lab.transcript == snapshot


def test_all_jobs_of_an_owner_are_cancelled_newest_first(snapshot):
    lab = Lab()
    lab.ran(lab.alice, "done")
    lab.serve(lab.alice, "db", stateful=True)
    agent = lab.agent_of(lab.alice)
    lab.submit(agent, "trial")
    lab.submit(lab.alice, "queued")
    lab.submit(lab.bob, "other")
    lab.bob.post("/v1/cancel", {"owner": "alice"})
    agent.post("/v1/cancel", {"owner": "alice"})
    lab.alice.post("/v1/cancel", {"owner": "alice"})
    lab.ada.post("/v1/cancel", {"owner": "alice", "force": True})
    lab.ada.post("/v1/cancel", {"owner": "nobody"})
    assert lab.transcript == snapshot


def test_many_jobs_are_cancelled_page_by_page(snapshot, monkeypatch):
    monkeypatch.setattr("gpulayer.api.jobs.owner_jobs.JOBS_PER_REQUEST", 3)
    monkeypatch.setattr("gpulayer.api.jobs.owner_jobs.JOBS_PER_ENTRY", 2)
    lab = Lab()
    for name in "abcd":
        lab.run(lab.alice, name)
    page = lab.alice.post("/v1/cancel", {"owner": "alice"})
    lab.alice.post("/v1/cancel", {"owner": "alice", "cursor": page["next"]})
    assert lab.transcript == snapshot


def test_a_wait_for_several_jobs_reports_the_one_that_ended_first(snapshot):
    lab = Lab()
    ids = [lab.run(lab.alice, name) for name in ("slow", "fast")]
    lab.after(20, lambda: lab.finish("fast", 3))
    lab.bob.post("/v1/first-end", {"jobs": ids})
    lab.wait(5)
    lab.finish("slow")
    lab.bob.post("/v1/first-end", {"jobs": ids})
    lab.bob.post("/v1/first-end", {"jobs": ["j-forgotten"]})
    assert lab.transcript == snapshot


def test_a_restart_gives_up_the_unreachable_attempt_that_holds_back_a_retry(snapshot):
    lab = Lab()
    lab.run(lab.alice, "train", replicas=2, workdir="/home/alice", retry_max_attempts=3)
    lab.alice.post("/v1/jobs/train/restart")
    lab.set_node("gpu2", "silent")
    lab.alice.post("/v1/jobs/train.0/restart")
    lab.alice.post("/v1/jobs/train.1/restart")
    assert lab.transcript == snapshot
