"""Give a model, the results of an ended job, or a notebook to another owner."""

from tests.api.lab import Lab

MODEL = {"expose": True, "model": ["qwen"], "shared": True}


def give(lab, name, owner, **more):
    lab.ada.post(f"/v1/jobs/{name}/give", {"owner": owner, **more})


def test_a_shared_model_is_given_by_an_update_that_an_admin_can_stop(snapshot):
    lab = Lab()
    lab.serve(lab.alice, "llm", **MODEL)
    lab.alice.post("/v1/jobs/llm/give", {"owner": "bob"})
    give(lab, "llm", "alice")
    give(lab, "llm", "bob", max_unavailable=2, min_healthy_seconds=9)
    lab.ada.post("/v1/jobs/llm/rollback")
    history = lab.ada.quietly.get("/v1/jobs/llm/history")
    assert [(each["revision"], each["changed"]) for each in history] == [(3, ["owner"]), (2, ["owner"]), (1, [])]
    assert lab.transcript == snapshot


def test_the_model_of_a_user_gets_the_account_of_the_admins_only_with_trust(snapshot):
    lab = Lab()
    lab.serve(lab.alice, "llm", **MODEL)
    for owner in ("zoe", "rita", "sam", "root"):
        give(lab, "llm", owner)
    give(lab, "llm", "sam", trust=True)
    assert lab.transcript == snapshot


def test_a_person_with_two_roles_gets_a_model_with_the_account_that_it_had(snapshot):
    lab = Lab()
    lab.login("bob", "admin", id="t-bob-admin")
    lab.serve(lab.alice, "small", **MODEL)
    lab.serve(lab.sam, "large", **MODEL | {"model": ["llama"]})
    lab.serve(lab.sam, "third", **MODEL | {"model": ["phi"]})
    give(lab, "small", "bob")
    give(lab, "large", "bob")
    give(lab, "third", "alice")
    assert lab.transcript == snapshot


def test_a_model_is_not_given_to_someone_who_could_not_run_it(snapshot):
    lab = Lab()
    lab.alice.quietly.post("/v1/secrets/KEY", {"value": "v"})
    done = lab.ran(lab.alice, "done")
    lab.serve(lab.alice, "web")
    lab.serve(lab.alice, "keyed", secrets=["KEY"], **MODEL | {"model": ["a"]})
    lab.serve(lab.alice, "reader", command=[f"/d/sandboxes/{done}.0.1/work/run"], **MODEL | {"model": ["b"]})
    lab.serve(lab.alice, "llm", replicas=2, **MODEL)
    for name in ("web", "keyed", "reader"):
        give(lab, name, "bob")
    lab.nodes["gpu2"].accounts.missing = {"bob"}
    give(lab, "llm", "bob")
    lab.set_node("gpu2", "silent")
    give(lab, "llm", "bob")
    lab.note("gpu1 runs no jobs of users")
    lab.set_capabilities("gpu1", accounts=None)
    give(lab, "llm", "bob")
    assert lab.transcript == snapshot


def test_a_model_without_replicas_needs_one_node_with_the_new_account(snapshot):
    lab = Lab()
    lab.submit(lab.alice, "llm", kind="service", **MODEL)
    lab.alice.quietly.post("/v1/jobs/llm/scale", {"replicas": 0})
    for node in lab.nodes.values():
        node.accounts.missing = {"bob"}
    give(lab, "llm", "bob")
    lab.nodes["gpu2"].accounts.missing = set()
    give(lab, "llm", "bob")
    assert lab.transcript == snapshot


def test_results_are_given_only_if_the_new_owner_can_read_and_keep_them(snapshot, tmp_path):
    lab = Lab(directory=tmp_path)
    lab.ran(lab.alice, "train", node="gpu2")
    holder = lab.nodes["gpu2"]
    give(lab, "train", "alice")
    holder.accounts.missing = {"bob"}
    give(lab, "train", "bob")
    holder.accounts.missing = set()
    holder.disk.job_bytes = 2**42
    give(lab, "train", "bob")
    holder.disk.job_bytes = 0
    give(lab, "train", "bob")
    lab.set_node("gpu2", "silent")
    give(lab, "train", "bob")
    give(lab, "train", "sam", trust=True)
    assert lab.transcript == snapshot


def test_a_notebook_is_ended_and_its_links_are_revoked_before_it_is_given(snapshot, tmp_path):
    lab = Lab(directory=tmp_path)
    id = lab.alice.quietly.post("/v1/notebook")["id"]
    lab.settle()
    lab.alice.quietly.post("/v1/notebook/link")
    give(lab, id, "bob")
    lab.nodes["gpu1"].disk.job_bytes = 2**42
    lab.after(3, lab.settle)
    give(lab, id, "bob")
    lab.nodes["gpu1"].disk.job_bytes = 0
    give(lab, id, "bob")
    assert lab.transcript == snapshot
