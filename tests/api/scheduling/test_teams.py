"""The teams' operations, and what a change reports."""

from tests.api.lab import Lab


def test_a_team_is_set_listed_and_removed(snapshot):
    lab = Lab(3)
    lab.run(lab.alice, "own", gpus=1, node="gpu1")
    lab.run(lab.bob, "earlier", gpus=0.5, node="gpu1")
    lab.ada.post("/v1/teams/vision", {"members": ["alice", "carol"], "nodes": ["gpu1", "gpu2"]})
    lab.bob.get("/v1/teams")
    lab.ada.post("/v1/teams/vision", {"members": ["alice", "token:ci"]})
    lab.alice.post("/v1/teams/vision", {"members": []})
    lab.ada.delete("/v1/teams/vision")
    lab.ada.delete("/v1/teams/vision")
    assert lab.transcript == snapshot


def test_a_node_names_its_team():
    lab = Lab()
    lab.ada.post("/v1/teams/vision", {"nodes": ["gpu1"]})
    assert [each["team"] for each in lab.bob.get("/v1/nodes")] == ["vision", None]
    assert lab.bob.get("/v1/nodes/gpu1")["team"] == "vision"
