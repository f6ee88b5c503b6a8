"""Update and roll back jobs, and list their revisions."""

from gpulayer.core.cluster.commands import EndRollout, ReplaceReplicas
from gpulayer.model.reasons.reason import Reason
from tests.api.lab import Lab

CRASH = Reason(code="exit_nonzero", text="exit code 3")


def roll_out(lab, name):
    job = lab.job(name)
    lab.do(ReplaceReplicas(job=job.id, revision=job.revision, replicas=(0,), stops_first=True))
    lab.settle()
    lab.do(EndRollout(job=job.id, revision=job.revision))


def history_of(lab, name):
    listed = lab.alice.quietly.get(f"/v1/jobs/{name}/history")
    assert [each["specification"]["revision"] for each in listed] == [each["revision"] for each in listed]
    return [(each["revision"], each["state"], each["changed"]) for each in listed]


def test_an_update_reports_the_keys_that_it_has_changed(snapshot):
    lab = Lab()
    lab.serve(lab.alice, "web", env={"A": "1", "B": "2"}, replicas=2)
    lab.bob.post("/v1/jobs/web/update", {"changes": {"priority": 10}})
    for body in (
        {"changes": {"env": {"A": "3", "B": None, "C": "4"}}, "max_unavailable": 2, "min_healthy_seconds": 9},
        {"changes": {"replicas": 3}},
        {"changes": {}, "renew": True},
        {"changes": {"cpus": 1}, "revision": 1},
        {"changes": {"node": "gpu9"}},
        {"changes": {"gpus": 1, "gpu_model": ["T4"]}},
        {"changes": {"secrets": ["KEY"]}},
        {"changes": {"expose_port": 20001}},
        {"spec": {"command": ["other"]}},
        {"spec": {"command": ["other"], "replicas": 1}},
    ):
        lab.alice.post("/v1/jobs/web/update", body)
    assert lab.transcript == snapshot


def test_a_batch_job_changes_only_how_it_is_scheduled(snapshot):
    lab = Lab()
    lab.run(lab.alice, "sweep", completions=4, parallelism=1, timeout_seconds=60)
    for changes in ({"parallelism": 2}, {"timeout_seconds": 90}, {"timeout_seconds": None}, {"cpus": 1}):
        lab.alice.post("/v1/jobs/sweep/update", {"changes": changes})
    lab.alice.post("/v1/jobs/sweep/update", {"changes": {"parallelism": 3}, "renew": True})
    assert lab.transcript == snapshot


def test_a_rollback_returns_to_the_last_revision_that_has_served(snapshot):
    lab = Lab()
    lab.serve(lab.alice, "web")
    lab.alice.post("/v1/jobs/web/rollback")
    lab.alice.quietly.post("/v1/jobs/web/update", {"changes": {"command": ["second"]}})
    roll_out(lab, "web")
    for command in ("third", "fourth"):
        lab.alice.quietly.post("/v1/jobs/web/update", {"changes": {"command": [command]}})
    assert history_of(lab, "web") == [
        (4, "updating", ["command"]),
        (3, "unfinished", ["command"]),
        (2, "replaced", ["command"]),
        (1, "replaced", []),
    ]
    for body in ({"to": 4}, {"to": 9}, {"weights": True}, {}, {"to": 1, "max_unavailable": 2}):
        lab.alice.post("/v1/jobs/web/rollback", body)
    assert lab.transcript == snapshot


def test_a_failed_update_is_not_rolled_back_twice(snapshot):
    lab = Lab()
    id = lab.serve(lab.alice, "web")
    lab.alice.quietly.post("/v1/jobs/web/update", {"changes": {"command": ["broken"]}})
    lab.do(EndRollout(job=id, revision=2, failed=CRASH))
    lab.alice.post("/v1/jobs/web/rollback")
    assert history_of(lab, "web") == [(3, "current", ["command"]), (2, "failed", ["command"]), (1, "replaced", [])]
    assert lab.transcript == snapshot


def test_a_rollback_does_not_open_a_service_that_has_been_closed(snapshot):
    lab = Lab()
    lab.serve(lab.sam, "web", expose=True, public=True)
    lab.sam.quietly.post("/v1/jobs/web/update", {"changes": {"public": False, "command": ["second"]}})
    roll_out(lab, "web")
    lab.sam.post("/v1/jobs/web/rollback")
    assert lab.transcript == snapshot


def test_the_history_shows_a_new_version_of_a_secret_and_a_new_kind_of_check():
    lab = Lab()
    lab.alice.quietly.post("/v1/secrets/KEY", {"value": "first"})
    lab.serve(lab.alice, "web", secrets=["KEY"], check={"path": "/health"})
    lab.alice.quietly.post("/v1/jobs/web/update", {"changes": {"check": {"path": "/ready"}}})
    lab.alice.quietly.post("/v1/secrets/KEY", {"value": "second"})
    lab.alice.quietly.post("/v1/jobs/web/update", {"changes": {}, "renew": True})
    assert [changed for _, _, changed in history_of(lab, "web")] == [["secrets.KEY"], ["check.path"], []]
