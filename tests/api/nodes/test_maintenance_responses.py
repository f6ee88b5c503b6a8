"""Cordon, block, drain and remove nodes, and let a node leave."""

from gpulayer.core.cluster.commands import RestartWithFiles
from gpulayer.model.reasons.reason import Reason
from tests.api.lab import Lab


def test_a_drain_lists_what_remains_on_the_node_and_what_it_waits_for(snapshot):
    lab = Lab()
    lab.serve(lab.alice, "web", replicas=2)
    lab.serve(lab.alice, "db", stateful=True, node="gpu2")
    lab.run(lab.bob, "train", node="gpu2")
    lab.run(lab.bob, "saver", node="gpu2")
    lab.bob.quietly.post("/v1/jobs/saver/cancel")
    lab.set_status("saver", state="stopping", reason=Reason(code="saving"))
    lab.alice.post("/v1/nodes/gpu2/cordon")
    lab.ada.post("/v1/nodes/gpu9/cordon")
    lab.ada.post("/v1/nodes/gpu2/cordon")
    lab.ada.post("/v1/nodes/gpu2/drain", only=("marks", "stops_at_utc", "left"))
    lab.ada.post("/v1/nodes/gpu2/drain", {"deadline_seconds": 600}, only=("marks", "stops_at_utc"))
    for client in (lab.alice, lab.bob):
        client.quietly.post("/v1/cancel", {"owner": client.name})
    lab.settle()
    lab.bob.get("/v1/nodes/gpu2/drain")
    lab.ada.post("/v1/nodes/gpu2/uncordon")
    assert lab.transcript == snapshot


def test_a_drain_does_what_its_preview_has_said():
    lab = Lab()
    lab.ada.post("/v1/nodes/gpu1/cordon")
    lab.bob.post("/v1/notebook")
    lab.settle()
    lab.bob.post("/v1/jobs/notebook-bob/scale", {"replicas": 0})
    lab.alice.post("/v1/notebook")
    for name in ("big1", "big2"):
        lab.serve(lab.sam, name, gpus=1)
    lab.serve(lab.sam, "lease", stop_after_seconds=60)
    lab.serve(lab.sam, "pinned", stop_after_seconds=60, node="gpu2")
    lab.run(lab.sam, "saver", checkpoint="state")
    lab.run(lab.sam, "train")
    lab.ada.post("/v1/nodes/gpu1/uncordon")
    lab.run(lab.sam, "elsewhere", gpus=1, node="gpu1")

    before = lab.state
    effects = lab.ada.get("/v1/nodes/gpu2/drain?effects=1")["effects"]
    assert lab.state is before
    assert {each["name"]: each["effect"] for each in effects} == {
        "big1": "moves",
        "big2": "stays",  # big1 takes the last free GPU
        "lease": "restarts",
        "notebook-alice": "stays_down",
        "notebook-bob": "stays_down",
        "pinned": "stays_down",
        "saver": "restarts",
        "train": "finishes",
    }

    assert lab.ada.post("/v1/nodes/gpu2/drain")["effects"] == effects
    lab.settle()
    hosts = {"stays_down": [], "restarts": ["gpu1"], "moves": ["gpu1", "gpu2"], "stays": ["gpu2"], "finishes": ["gpu2"]}
    for each in effects:
        instances = [instance for replica in lab.job(each["job"]).replicas for instance in replica.instances]
        assert sorted(lab.state.nodes[instance.node].name for instance in instances) == hosts[each["effect"]], each


def test_a_block_names_a_node_a_gpu_or_the_replica_that_had_trouble(snapshot):
    lab = Lab()
    lab.ran(lab.alice, "train", node="gpu2", exit_code=3)
    lab.serve(lab.alice, "web", node="gpu2")
    lab.submit(lab.alice, "queued")
    keys = ("name", "gpu", "marks", "blocks")
    lab.ada.post("/v1/nodes/gpu1/block", {"gpu": "GPU-1b", "lasts_seconds": 60, "reason": "hot"}, only=keys)
    lab.ada.post("/v1/nodes/gpu1/block", {"gpu": "GPU-9"})
    lab.ada.post("/v1/nodes/gpu1/unblock", {"gpu": "GPU-1b"}, only=keys)
    for name in ("train.0", "web.0", "queued.0", "gpu1.example.org"):
        lab.ada.post(f"/v1/nodes/{name}/block", only=keys)
    lab.ada.post("/v1/nodes/gpu2/unblock", only=keys)
    assert lab.transcript == snapshot


def test_a_node_is_removed_only_if_nothing_can_still_run_there(snapshot):
    lab = Lab()
    lab.serve(lab.alice, "db", stateful=True, node="gpu2")
    path = "/v1/nodes/gpu2/remove"
    lab.ada.post("/v1/nodes/gpu1/remove")
    lab.set_node("gpu2", "suspect")
    lab.ada.post(path)
    lab.set_node("gpu2", "unsupervised")
    lab.ada.post(path)
    lab.ada.post(path, {"abandon_files": True})
    lab.set_node("gpu2", "silent")
    lab.ada.post(path, {"abandon_files": True})
    lab.set_node("gpu2", "unsupervised")
    lab.ada.post(path, {"abandon_files": True, "abandon_replicas": True})
    assert lab.transcript == snapshot


def test_a_refused_removal_does_not_ask_for_a_load_that_already_waits():
    lab = Lab()
    lab.serve(lab.alice, "db", stateful=True, node="gpu2")
    lab.set_node("gpu2", "silent")
    db = lab.job("db")
    current = db.replica(0).directory
    target = lab.nodes["gpu1"].id
    lab.do(RestartWithFiles(job=db.id, replica=0, current=current, source=None, node=target, load="1" * 32))
    lab.ada.post("/v1/nodes/gpu2/remove")
    refusal = " ".join(str(lab.transcript).split())
    assert "gpulayer node remove gpu2 --abandon-files --abandon-replicas" in refusal
    assert "start empty" not in refusal

    lab.ada.post("/v1/nodes/gpu2/remove", {"abandon_files": True, "abandon_replicas": True})
    assert lab.nodes["gpu2"].id not in lab.state.nodes
    assert lab.job("db").replica(0).next_start.load == "1" * 32


def test_the_removal_of_a_voter_waits_until_another_node_has_its_vote(snapshot):
    lab = Lab()
    lab.ran(lab.alice, "train", node="gpu2")
    lab.alice.quietly.post("/v1/jobs/train/keep")
    voter = lab.nodes["gpu2"]
    voter.is_voter = True
    lab.set_node("gpu2", "unsupervised")
    lab.ada.post("/v1/nodes/gpu2/remove")
    lab.note("it comes back during the wait")
    lab.after(2, lambda: vars(voter).update(is_voter=False, seen_as="alive"))
    lab.ada.post("/v1/nodes/gpu2/remove")
    lab.set_node("gpu2", "unsupervised")
    lab.ada.post("/v1/nodes/gpu2/remove")
    assert lab.transcript == snapshot


def test_a_node_with_jobs_leaves_only_if_they_may_be_stopped(snapshot):
    lab = Lab()
    lab.serve(lab.alice, "web", replicas=2)
    lab.serve(lab.alice, "db", stateful=True, node="gpu2")
    lab.run(lab.bob, "elsewhere", node="gpu1")
    ada = lab.ada.at("gpu2")
    ada.post("/v1/leave")
    ada.post("/v1/leave", {"abandon_files": True})
    lab.after(2.5, lab.settle)
    ada.post("/v1/leave", {"abandon_files": True, "stop_all": True})
    assert lab.transcript == snapshot


def test_a_leader_hands_over_before_it_leaves(snapshot):
    lab = Lab()
    lab.serve(lab.alice, "db", stateful=True, node="gpu1")
    lab.ada.post("/v1/leave")
    lab.ada.post("/v1/leave", {"abandon_files": True})
    lab.alice.quietly.post("/v1/jobs/db/cancel")
    lab.settle()
    lab.ada.post("/v1/leave")
    assert lab.transcript == snapshot


def test_the_last_node_stops_even_the_jobs_that_wait(snapshot):
    lab = Lab(1)
    lab.serve(lab.alice, "db", stateful=True)
    for name in "abcde":
        lab.submit(lab.bob, name)
    lab.ada.post("/v1/leave")
    lab.ada.post("/v1/leave", {"abandon_files": True})
    lab.after(20, lab.settle)
    lab.ada.post("/v1/leave", {"abandon_files": True, "stop_all": True})
    assert lab.transcript == snapshot


def test_a_node_keeps_its_daemon_if_the_client_disconnects_before_it_has_left(snapshot):
    lab = Lab(1)
    lab.serve(lab.alice, "web")
    lab.ada.post("/v1/leave", {"stop_all": True}, seconds=5)
    assert lab.transcript == snapshot


def test_a_removed_node_ends_its_own_replicas_without_the_leader(snapshot):
    lab = Lab()
    lab.run(lab.alice, "train", node="gpu2")
    ada = lab.ada.at("gpu2")
    ada.quietly.get("/v1/whoami")
    lab.nodes["gpu2"].removal_notice = "gpu1 reports that this node was removed"
    ada.post("/v1/leave")
    lab.after(1.5, lambda: lab.finish("train"))
    ada.post("/v1/leave", {"stop_all": True})
    assert lab.transcript == snapshot


def test_a_node_cannot_leave_without_a_leader(snapshot):
    lab = Lab()
    ada = lab.ada.at("gpu2")
    ada.quietly.get("/v1/whoami")
    lab.lose_leader()
    ada.post("/v1/leave")
    assert lab.transcript == snapshot
