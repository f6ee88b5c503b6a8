"""Find the replica for a command, a copy or a port, and say why a session cannot begin."""

from types import SimpleNamespace

import pytest

from tests.api.lab import Lab

EXEC = {"command": ["nvidia-smi"]}
COPY = {"path": "out"}


@pytest.fixture
def lab(tmp_path):
    return Lab(directory=tmp_path)


@pytest.mark.parametrize("asked", ["gpu1", "gpu2"])
def test_a_session_needs_a_placed_replica_of_the_callers_own_job(lab, snapshot, asked):
    lab.shows_peer_requests = False
    lab.serve(lab.alice, "web", node=asked)
    lab.run(lab.alice, "sweep", completions=3, parallelism=1, node=asked)
    lab.submit(lab.alice, "queued")
    alice = lab.alice.at(asked)
    lab.bob.at(asked).post("/v1/jobs/web/exec", EXEC)
    alice.post("/v1/jobs/web/exec", {"command": [""]})
    alice.post("/v1/jobs/web/exec", {**EXEC, "replica": 1})
    alice.post("/v1/jobs/queued/exec", EXEC)
    alice.post("/v1/jobs/sweep/exec", EXEC)
    alice.post("/v1/jobs/sweep/download", COPY)
    for task in (0, 2, 3):
        alice.post("/v1/jobs/sweep/download", {**COPY, "replica": task})
    alice.post("/v1/jobs/web/download", {**COPY, "attempt": 5})
    alice.post("/v1/jobs/web/upload", COPY)
    assert lab.transcript == snapshot


def test_a_replica_without_a_process_points_to_its_files_if_they_exist(lab, snapshot):
    lab.run(lab.alice, "train", node="gpu1")
    attempt = lab.job("train").replica(0).assignment.id
    lab.alice.post("/v1/jobs/train/exec", EXEC)
    lab.nodes["gpu1"].sandboxes.work(attempt).mkdir(parents=True)
    lab.finish("train")
    lab.sam.post("/v1/jobs/train/exec", EXEC)
    lab.sam.post("/v1/jobs/train/attach", {})
    assert lab.transcript == snapshot


def test_a_running_replica_may_lack_a_terminal_or_a_port(lab, snapshot):
    lab.run(lab.alice, "train", node="gpu1")
    lab.nodes["gpu1"].running_in = SimpleNamespace(terminal=None, port=None)
    lab.alice.post("/v1/jobs/train/attach", {})
    lab.alice.post("/v1/jobs/train/forward", {})
    lab.alice.post("/v1/jobs/train/forward", {"port": 20001})
    assert lab.transcript == snapshot


def test_the_directory_of_a_parked_service_can_only_be_read(lab, snapshot):
    lab.serve(lab.alice, "db", stateful=True, node="gpu1")
    attempt = lab.job("db").replica(0).assignment.id
    lab.alice.quietly.post("/v1/jobs/db/scale", {"replicas": 0})
    lab.settle()
    lab.alice.post("/v1/jobs/db/upload", COPY)
    lab.alice.post("/v1/jobs/db/files", COPY)
    lab.note("only its log is left")
    lab.nodes["gpu1"].log_dir(attempt).mkdir(parents=True)
    lab.sam.post("/v1/jobs/db/files", COPY)
    assert lab.transcript == snapshot


def test_a_directory_is_loaded_only_from_an_ended_job_of_the_caller(lab, snapshot):
    lab.serve(lab.alice, "db", stateful=True, node="gpu1")
    lab.serve(lab.alice, "live")
    lab.ran(lab.bob, "foreign")
    lab.ran(lab.alice, "far", node="gpu2")
    lab.set_node("gpu2", "silent")
    lab.bob.post("/v1/jobs/db/stage", {})
    for source in ("live", "foreign", "far"):
        lab.alice.post("/v1/jobs/db/stage", {"from_job": source})
    assert lab.transcript == snapshot


def test_without_a_leader_only_a_caller_who_may_enter_every_job_finds_a_replica(lab, snapshot):
    lab.serve(lab.alice, "near", node="gpu2")
    lab.serve(lab.alice, "far", node="gpu1")
    alice, ada = lab.alice.at("gpu2"), lab.ada.at("gpu2")
    for client in (alice, ada):
        client.quietly.get("/v1/whoami")
    lab.lose_leader()
    alice.post("/v1/jobs/near/exec", EXEC, only=("code",))
    ada.post("/v1/jobs/near/exec", EXEC)
    ada.post("/v1/jobs/far/exec", EXEC)
    ada.post("/v1/jobs/none/exec", EXEC, only=("code",))
    assert lab.transcript == snapshot
