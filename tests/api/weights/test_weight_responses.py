"""List, pull and remove weights, and pin those of a job to a commit."""

from gpulayer.core.cluster.commands import EndRollout, ReplaceReplicas
from gpulayer.model.errors import Refused
from gpulayer.model.reasons.files import FETCHING
from gpulayer.model.trees.weights import key_of
from tests.api.lab import Lab
from tests.api.lab_weights import COMMIT, with_weights

OPEN = f"hf://open/model@{COMMIT}"
CLOSED = f"hf://closed/model@{COMMIT}"
UPLOAD = f"upload://alice/tuned@{'e' * 64}"


def new_lab(nodes=2):
    lab = Lab(nodes)
    lab.shows_commands_whole = False
    return lab, *with_weights(lab)


def submit(client, weights, name="train"):
    client.post("/v1/jobs", {"name": name, "command": ["work"], "weights": [weights]}, only=("name",))


def test_private_weights_are_listed_only_for_their_users_and_for_admins(snapshot):
    lab, _, stores = new_lab()
    stores["gpu1"].add(OPEN)
    stores["gpu2"].add(OPEN)
    stores["gpu2"].add(UPLOAD, is_private=True)
    lab.submit(lab.bob, "train", weights=[CLOSED])
    for client in (lab.ada, lab.alice, lab.bob):
        client.get("/v1/weights")
    assert lab.transcript == snapshot


def test_a_pull_goes_to_the_named_nodes_or_to_every_schedulable_one(snapshot):
    lab, _, _ = new_lab(3)
    lab.ada.quietly.post("/v1/nodes/gpu2/cordon")
    lab.set_node("gpu3", "silent")
    lab.alice.post("/v1/weights/pull", {"reference": "hf://closed/model"})
    lab.alice.post("/v1/weights/pull", {"reference": "hf://closed/model", "nodes": ["gpu2"]})
    assert lab.nodes["gpu1"].facade.weight_directory.pulls[CLOSED][:3] == ("alice", True, {"n-gpu1", "n-gpu2"})
    lab.alice.post("/v1/weights/pull", {"reference": "hf://closed/model", "nodes": ["gpu9"]})
    lab.alice.get("/v1/weights")
    lab.bob.get("/v1/weights")
    lab.ada.quietly.post("/v1/nodes/gpu1/cordon")
    lab.alice.post("/v1/weights/pull", {"reference": "hf://open/model"})
    assert lab.transcript == snapshot


def test_weights_are_removed_from_the_nodes_that_answer_unless_a_job_uses_them(snapshot):
    lab, _, stores = new_lab(3)
    for store in stores.values():
        store.add(OPEN)
    lab.serve(lab.ada, "llm", weights=[OPEN], expose=True, model=["qwen"])
    for name in ("other/model", "open/model"):
        lab.ada.post("/v1/weights/remove", {"name": name})
    lab.cancel("llm")
    lab.set_node("gpu3", "silent")
    lab.ada.post("/v1/weights/remove", {"name": "hf://open/model"})
    assert lab.transcript == snapshot


def test_the_hub_is_asked_with_the_owners_token_unless_public_weights_are_stored(snapshot):
    lab, _, stores = new_lab()
    lab.alice.quietly.post("/v1/secrets/HF_TOKEN", {"value": "hf_alice"})
    for client in (lab.alice, lab.bob, lab.sam):
        submit(client, "hf://closed/model")
    assert lab.job("train").spec.requirements.weights == (CLOSED,)
    stores["gpu2"].add(OPEN)
    submit(lab.bob, OPEN, "stored")
    submit(lab.bob, CLOSED, "private")
    assert lab.transcript == snapshot


def test_while_the_hub_is_down_a_user_gets_only_the_private_weights_of_their_jobs(snapshot):
    lab, hub, stores = new_lab()
    stores["gpu1"].add(CLOSED, is_private=True)
    lab.submit(lab.alice, "first", weights=[CLOSED])
    hub.failure = Refused("the hub is unreachable", hint="try again", code="hub_unreachable")
    for client in (lab.alice, lab.bob, lab.sam):
        submit(client, CLOSED)
    submit(lab.sam, "hf://open/model", "unknown")
    hub.failure = Refused("the hub denies access", hint="accept the licence")
    submit(lab.sam, CLOSED, "denied")
    assert lab.transcript == snapshot


def test_weights_that_the_caller_cannot_get_are_refused(snapshot):
    lab, _, stores = new_lab()
    submit(lab.alice, "file:///home/alice/model")
    submit(lab.alice, UPLOAD)
    stores["gpu2"].add(UPLOAD, is_private=True)
    submit(lab.bob, UPLOAD)
    submit(lab.alice, UPLOAD)
    submit(lab.sam, UPLOAD)
    assert lab.transcript == snapshot


def test_an_agent_gets_private_weights_only_with_the_secret_of_its_person(snapshot):
    lab, _, _ = new_lab()
    lab.alice.quietly.post("/v1/secrets/HF_TOKEN", {"value": "hf_alice"})
    without = lab.agent_of(lab.alice)
    submit(without, "hf://closed/model")
    submit(without, "hf://open/model")
    submit(lab.agent_of(lab.alice, secrets=["HF_TOKEN"]), "hf://closed/model", "allowed")
    lab.serve(without, "web")
    without.post("/v1/jobs/web/update", {"changes": {"weights": [CLOSED]}})
    assert lab.transcript == snapshot


def test_a_model_is_given_only_to_someone_who_can_download_its_weights(snapshot):
    lab, hub, stores = new_lab(1)
    stores["gpu1"].add(CLOSED, is_private=True)
    lab.serve(lab.alice, "llm", weights=[CLOSED], expose=True, model=["qwen"], shared=True)
    hub.failure = Refused("the hub denies access", hint="accept the licence")
    lab.ada.post("/v1/jobs/llm/give", {"owner": "bob"})
    assert lab.transcript == snapshot


def test_a_rollback_says_what_happens_to_the_weights(snapshot):
    lab, _, stores = new_lab(1)
    newer = f"hf://open/model@{'f' * 40}"
    stores["gpu1"].add(OPEN)
    stores["gpu1"].add(newer)
    id = lab.serve(lab.alice, "llm", weights=[OPEN], expose=True)

    def roll_out():
        revision = lab.job(id).revision
        lab.do(ReplaceReplicas(job=id, revision=revision, replicas=(0,), stops_first=True))
        lab.settle()
        lab.do(EndRollout(job=id, revision=revision))

    for changes in ({"weights": [newer]}, {"command": ["other"]}):
        lab.alice.quietly.post("/v1/jobs/llm/update", {"changes": changes})
        roll_out()
    history = lab.alice.quietly.get("/v1/jobs/llm/history")
    assert [each["has_earlier_weights"] for each in history] == [False, False, True]
    for body in ({}, {"weights": True}, {"weights": True}):
        lab.alice.post("/v1/jobs/llm/rollback", body, only=("changed", "rollback"))
        roll_out()
    lab.alice.post("/v1/jobs/llm/accept-weights")
    assert lab.transcript == snapshot


def released(lab, stores, count):
    """Serve `count` versions of a model in turn, and return their references."""
    versions = [f"upload://ada/tuned@{number:064x}" for number in range(count)]
    for version in versions:
        for store in stores.values():
            store.add(version, is_private=True)
    id = lab.serve(lab.ada, "tuned", weights=versions[:1], expose=True, model=["tuned"])
    for revision, version in enumerate(versions[1:], start=2):
        lab.ada.post("/v1/jobs/tuned/update", {"changes": {"weights": [version]}})
        lab.do(ReplaceReplicas(job=id, revision=revision, replicas=(0,), stops_first=True))
        lab.settle()
        lab.do(EndRollout(job=id, revision=revision))
    return versions


def test_only_the_older_versions_of_a_live_model_are_removed():
    lab, _, stores = new_lab(1)
    versions = released(lab, stores, 4)
    removed = lab.ada.post("/v1/weights/remove", {"name": "ada/tuned"})
    assert removed == {"removed": versions[:2], "unreachable": [], "used_by": ["tuned"]}
    assert lab.ada.post("/v1/weights/remove", {"name": versions[2]})["code"] == "refused"


def test_an_older_version_stays_while_another_job_uses_it():
    lab, _, stores = new_lab(1)
    versions = released(lab, stores, 4)
    lab.submit(lab.ada, "eval", weights=versions[:1])
    removed = lab.ada.post("/v1/weights/remove", {"name": "ada/tuned"})
    assert (removed["removed"], removed["used_by"]) == ([versions[1]], ["eval", "tuned"])


def test_weights_are_not_gone_while_a_node_that_is_down_has_them():
    lab, _, stores = new_lab(2)
    released(lab, stores, 3)
    lab.set_node("gpu2", "silent")
    assert lab.ada.post("/v1/weights/remove", {"name": "ada/tuned"})["unreachable"] == ["gpu2"]
    assert not any(each["weights_are_gone"] for each in lab.ada.get("/v1/jobs/tuned/history"))


def test_a_model_keeps_its_protected_uploads_during_the_probe_of_its_engine():
    lab, _, stores = new_lab(1)
    versions = released(lab, stores, 3)
    directory = lab.nodes["gpu1"].facade.weight_directory
    directory.follow(lab.state)
    (job,) = directory.jobs.values()
    directory.probing[job.id, job.revision] = FETCHING.reason("probing")
    assert directory.needed([], "n-gpu1").required == set(map(key_of, versions[1:]))
