"""Apply a description of services, schedules and settings, and export the cluster's."""

from tests.api.lab import Lab

WEB = {"spec": {"command": ["web"]}}
NIGHTLY = {"spec": {"command": ["work"]}, "cron": "0 3 * * *"}
EVERYTHING = {
    "policy": {"half_life_seconds": 3600, "idle_timeout_seconds": 600, "limit_memory": True, "max_queued_jobs": 9},
    "limits": {"alice": {"max_queued_jobs": 3, "max_gpus": 2}},
    "quotas": {"bob": 1.5},
    "notifications": {"ops": {"webhook": "https://hooks.example/ops", "format": "slack"}},
    "services": {"llm": {"spec": {"command": ["llm"], "expose": True, "model": ["qwen"], "env": {"A": "1"}}}},
    "schedules": {"nightly": NIGHTLY},
    "routes": {"chat": {"targets": [{"name": "qwen"}]}},
}


def new_lab(nodes=2):
    lab = Lab(nodes)
    lab.shows_commands_whole = False
    return lab


def apply(client, description, *, only=(), **options):
    return client.post("/v1/apply", {"set": "lab", "description": description, **options}, only=only)


def model(name, **more):
    return {"services": {name: {"spec": {"command": [name], "expose": True, "model": ["qwen"], **more}}}}


def test_a_description_is_applied_once_exported_and_pruned(snapshot):
    lab = new_lab()
    dry_run = apply(lab.ada.quietly, EVERYTHING, dry_run=True)
    assert lab.state.jobs == {}
    applied = apply(lab.ada, EVERYTHING)
    assert [{**each, "job_id": None} for each in applied["changes"]] == dry_run["changes"]
    lab.settle()
    lab.note("the same description again")
    assert apply(lab.ada.quietly, EVERYTHING)["changes"] == []
    lab.ada.get("/v1/export")
    lab.alice.get("/v1/export")
    apply(lab.ada, {}, only=("changes", "leftovers"))
    apply(lab.ada, {}, prune=True)
    assert lab.transcript == snapshot


def test_an_update_hides_the_values_of_variables_and_awaits_its_revision(snapshot):
    lab = new_lab()
    apply(lab.alice.quietly, {"services": {"web": {"spec": {"command": ["web"], "env": {"A": "1"}}}}})
    lab.settle()
    changed = {"command": ["web"], "env": {"A": "2", "B": "3"}}
    apply(lab.alice, {"services": {"web": {"spec": changed | {"gpus": 4}}}})
    apply(lab.alice, {"services": {"web": {"spec": changed, "paused": True}}}, only=("changes", "awaited"))
    apply(lab.alice, {"services": {"web": {"spec": changed}}}, only=("changes", "paused", "awaited"))
    assert lab.transcript == snapshot


def test_only_an_admin_applies_settings_or_the_jobs_of_others(snapshot):
    lab = new_lab()
    lab.serve(lab.bob, "web")
    apply(lab.alice, {"quotas": {"alice": 8}})
    apply(lab.alice, {"user": "bob", "services": {"new": WEB}})
    apply(lab.alice, {"owner": "bob"})
    apply(lab.sam, {"services": {"new": {**WEB, "user": "bob"}}})
    apply(lab.ada, {"owner": "bob", "user": "bob"})
    apply(lab.ada, {"services": {"web": {**WEB, "owner": "bob"}}})
    apply(lab.ada, {"user": "alice", "services": {"first": WEB, "second": {**WEB, "owner": "sam"}}}, only=("set",))
    owners = [(job.owner, job.spec.requirements.user) for job in map(lab.job, ("first", "second"))]
    assert owners == [("alice", "alice"), ("sam", None)]
    assert lab.transcript == snapshot


def test_a_mistake_in_a_description_is_reported_with_its_path(snapshot):
    lab = new_lab()
    lab.run(lab.ada, "train")
    lab.serve(lab.ada, "gone")
    lab.ada.quietly.post("/v1/jobs/gone/cancel")
    for description in (
        {"services": {"train": WEB}},
        {"services": {"gone": WEB}},
        {"services": {"web": WEB, "twin": {"spec": {"command": ["web"], "name": "web"}}}},
        {"services": {"web": {"spec": {"command": ["web"], "after": ["train"]}}}},
        {"services": {"web": {"spec": {"command": ["web"], "node": "gpu9"}}}},
        {"services": {"web": {"spec": {"command": ["web"], "expose_port": 20001}}}},
        {"limits": {"alice": {"max_gpus": 2}}, "quotas": {"alice": 1}},
        {"quotas": {"alice": -1}},
        {"policy": {"half_life_seconds": "long"}},
    ):
        apply(lab.ada, description)
    assert lab.transcript == snapshot


def test_a_job_that_the_set_has_not_created_is_spared_until_it_is_adopted(snapshot):
    lab = new_lab()
    lab.serve(lab.alice, "web", command=["web"])
    keys = ("changes", "unchanged", "leftovers", "spared", "adoptable", "adopted")
    apply(lab.alice, {"services": {"web": WEB}}, only=keys)
    apply(lab.alice, {}, prune=True, dry_run=True, only=keys)
    apply(lab.alice, {"services": {"web": WEB}}, adopt=True, only=keys)
    apply(lab.alice, {}, prune=True, only=keys)
    assert lab.transcript == snapshot


def test_a_colleague_without_the_secret_is_told_whose_set_it_is(snapshot):
    lab = new_lab()
    lab.sam.quietly.post("/v1/secrets/KEY", {"value": "v"})
    apply(lab.sam.quietly, {"services": {"web": WEB}})
    apply(lab.ada, {"services": {"web": WEB, "new": {"spec": {"command": ["new"], "secrets": ["KEY"]}}}})
    assert lab.transcript == snapshot


def test_an_old_model_serves_until_the_one_that_takes_its_name_is_ready(snapshot):
    lab = new_lab()
    apply(lab.alice.quietly, model("old", gpus=2))
    lab.settle()
    keys = ("changes", "handovers", "awaited")
    apply(lab.alice, model("new", gpus=2))
    apply(lab.alice, model("new", gpus=2), prune=True, hand_over=True, only=keys)
    lab.settle()
    lab.note("the new model is ready")
    apply(lab.alice, model("new", gpus=2), prune=True, hand_over=True, only=keys)
    assert lab.transcript == snapshot


def test_an_old_model_stops_first_if_the_new_one_needs_its_gpus(snapshot):
    lab = new_lab(1)
    apply(lab.alice.quietly, model("old", gpus=2))
    lab.settle()
    apply(lab.alice, model("new", gpus=4), prune=True, hand_over=True, dry_run=True, only=("handovers",))
    apply(lab.alice, model("new", gpus=2), prune=True, hand_over=True, only=("changes", "handovers", "awaited"))
    assert lab.transcript == snapshot
