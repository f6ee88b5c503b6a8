"""Move a stateful service, and list, restore, discard and replace its directories."""

from gpulayer.core.cluster.commands import MarkLost
from gpulayer.model.reasons.reason import Reason
from tests.api.lab import Lab

LOAD = "0123456789abcdef"


def with_earlier_directory():
    """db has left the files of attempt 1 on gpu2, and runs on gpu1."""
    lab = Lab()
    lab.ada.quietly.post("/v1/nodes/gpu1/cordon")
    lab.serve(lab.alice, "db", stateful=True)
    lab.ada.quietly.post("/v1/nodes/gpu1/uncordon")
    lab.alice.quietly.post("/v1/jobs/db/move", {"node": "gpu1", "empty": True})
    lab.settle()
    return lab


def test_only_a_stateful_replica_moves_and_only_to_a_node_that_suits_it(snapshot):
    lab = Lab(3)
    lab.set_capabilities("gpu3", accelerators=())
    lab.run(lab.alice, "train")
    lab.serve(lab.alice, "web")
    lab.serve(lab.alice, "pinned", stateful=True, node="gpu1")
    lab.serve(lab.alice, "db", stateful=True, replicas=2, gpus=1)
    for name in ("train", "web", "pinned", "db"):
        lab.alice.post(f"/v1/jobs/{name}/move", {"node": "gpu2"})
    for body in ({}, {"node": "gpu9"}, {"node": "gpu1"}, {"node": "gpu3"}, {"replica": 2}, {"empty": True}):
        lab.alice.post("/v1/jobs/db/move", {"replica": 0, **body})
    lab.do(MarkLost(node="n-gpu3", generation=1, attempts=(), reason=Reason(code="node_lost")))
    lab.alice.post("/v1/jobs/db/move", {"replica": 1, "node": "gpu3"})
    assert lab.transcript == snapshot


def test_a_move_with_files_needs_their_node_and_disk_space_for_them(snapshot):
    lab = with_earlier_directory()
    source, target = lab.nodes.values()
    source.disk.job_bytes = 3 * 2**30
    target.disk.obstacle = "1GiB is free"
    lab.alice.post("/v1/jobs/db/move", {"node": "gpu2"})
    target.disk.obstacle = ""
    lab.alice.post("/v1/jobs/db/move", {"node": "gpu2"})
    assert lab.transcript == snapshot


def test_files_on_a_node_that_is_down_can_only_be_left_behind(snapshot):
    lab = Lab()
    lab.ada.quietly.post("/v1/nodes/gpu1/cordon")
    lab.serve(lab.alice, "db", stateful=True)
    lab.nodes["gpu2"].disk.job_bytes = 2**20
    lab.nodes["gpu1"].disk.obstacle = "the disk is full"
    lab.alice.post("/v1/jobs/db/move", {"node": "gpu1"})
    lab.set_node("gpu2", "silent")
    lab.alice.post("/v1/jobs/db/move", {"node": "gpu1"})
    lab.alice.post("/v1/jobs/db/move", {"node": "gpu1", "empty": True})
    assert lab.transcript == snapshot


def test_an_earlier_directory_is_listed_and_can_be_restored(snapshot):
    lab = with_earlier_directory()
    lab.run(lab.alice, "train")
    lab.alice.get("/v1/jobs/train/directories")
    lab.bob.get("/v1/jobs/db/directories")
    lab.alice.get("/v1/jobs/db/directories")
    for attempt in (2, 9):
        lab.alice.post("/v1/jobs/db/directories/restore", {"attempt": attempt})
    lab.set_node("gpu2", "silent")
    lab.alice.post("/v1/jobs/db/directories/restore", {"attempt": 1})
    lab.set_node("gpu2", "alive")
    lab.alice.post("/v1/jobs/db/directories/restore", {"attempt": 1})
    lab.alice.post("/v1/jobs/db/directories/discard", {"attempt": 1})
    lab.note("undo the restore before it has happened")
    lab.alice.post("/v1/jobs/db/directories/restore", {"attempt": 2})
    assert lab.transcript == snapshot


def test_only_an_earlier_directory_can_be_discarded(snapshot):
    lab = with_earlier_directory()
    for attempt in (2, 9, 1):
        lab.alice.post("/v1/jobs/db/directories/discard", {"attempt": attempt})
    lab.alice.post("/v1/jobs/db/directories/restore", {"attempt": 1})
    assert lab.transcript == snapshot


def test_saved_files_are_loaded_only_into_a_live_stateful_service(snapshot):
    lab = Lab()
    lab.run(lab.alice, "train")
    lab.serve(lab.alice, "web")
    lab.serve(lab.alice, "gone", stateful=True)
    lab.alice.quietly.post("/v1/jobs/gone/cancel")
    lab.serve(lab.alice, "shared", stateful=True, workdir="/srv/app", node="gpu1")
    lab.serve(lab.alice, "db", stateful=True, node="gpu2")
    for name in ("train", "web", "gone", "shared", "db"):
        lab.alice.post(f"/v1/jobs/{name}/directories/load-target")
    lab.alice.post("/v1/jobs/db/directories/load", {"node": "gpu1", "load": LOAD})
    lab.alice.post("/v1/jobs/db/directories/load", {"node": "gpu2", "load": LOAD})
    lab.set_node("gpu2", "silent")
    lab.alice.post("/v1/jobs/db/directories/load-target")
    assert lab.transcript == snapshot
