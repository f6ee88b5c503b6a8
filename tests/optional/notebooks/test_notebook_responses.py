"""Start, change and describe a person's notebook, and create its links."""

from gpulayer.model.serving.gateway import GatewayFacts
from tests.api.lab import DAY, START_UTC, Lab


def quiet_lab():
    """A notebook's specification has a long script, so commands appear only by their names."""
    lab = Lab()
    lab.shows_commands_whole = False
    return lab


def test_a_notebook_is_created_once_and_then_changed(snapshot):
    lab = quiet_lab()
    lab.alice.get("/v1/notebook")
    lab.alice.post("/v1/notebook/link")
    lab.alice.post("/v1/notebook", {"gpus": 1, "gpu_model": ["A100"]})
    lab.settle()
    for body in ({}, {"gpus": 1}, {"gpus": 0.5}, {"gpus": 4}, {"gpus": 0}):
        lab.alice.post("/v1/notebook", body)
    lab.alice.get("/v1/notebook")
    lab.bob.get("/v1/notebook")
    assert lab.transcript == snapshot


def test_a_parked_notebook_resumes_with_or_without_a_change(snapshot):
    lab = quiet_lab()
    lab.alice.quietly.post("/v1/notebook")
    for body in ({}, {"gpus": 1}):
        lab.settle()
        lab.alice.quietly.post("/v1/jobs/notebook-alice/scale", {"replicas": 0})
        lab.settle()
        lab.alice.post("/v1/notebook", body)
        assert lab.job("notebook-alice").size == 1
    assert lab.transcript == snapshot


def test_a_new_notebook_points_to_the_files_of_the_one_that_has_ended(snapshot):
    lab = quiet_lab()
    id = lab.alice.quietly.post("/v1/notebook")["id"]
    lab.settle()
    lab.wait(60)
    lab.cancel(id)
    lab.alice.get("/v1/notebook")
    lab.alice.post("/v1/notebook")
    assert lab.transcript == snapshot


def test_a_notebook_whose_node_is_full_is_offered_another_node(snapshot):
    lab = quiet_lab()
    lab.alice.quietly.post("/v1/notebook")
    lab.settle()
    lab.run(lab.bob, "train", gpus=2, node="gpu1")
    lab.alice.quietly.post("/v1/jobs/notebook-alice/scale", {"replicas": 0})
    lab.settle()
    lab.alice.post("/v1/notebook", {"gpus": 1}, only=("move",))
    lab.ada.quietly.post("/v1/quotas/alice", {"max_gpus": 1})
    lab.run(lab.alice, "own", gpus=1, node="gpu2", priority=50)
    lab.alice.get("/v1/notebook", only=("move",))
    assert lab.transcript == snapshot


def test_a_link_comes_with_notes_on_the_gateway_the_account_and_the_end_date(snapshot):
    lab = quiet_lab()
    lab.alice.quietly.post("/v1/notebook", {"gpus": 1})
    lab.settle()
    link = lab.alice.post("/v1/notebook/link", only=("id", "expires_at_utc", "notes"))["link"]
    assert link.startswith("http://10.0.0.1:7780/")
    for node in lab.nodes.values():
        node.gateway_facts = GatewayFacts(url="http://10.0.0.1:7780", public_url="https://gpus.example")
        node.accounts.missing = {"alice", "bob"}
        node.accounts.fallback = "jobs"
    lab.ada.quietly.post("/v1/people/alice/end-date", {"end_date_utc": START_UTC + DAY})
    lab.alice.post("/v1/notebook/link", only=("notes",))
    lab.alice.get("/v1/notebook", only=("notes",))
    lab.bob.get("/v1/notebook", only=("notes",))
    lab.sam.get("/v1/notebook", only=("notes",))
    assert lab.transcript == snapshot


def test_a_link_prefers_the_node_that_was_asked_and_avoids_other_drained_ones():
    lab = Lab(3)
    lab.alice.post("/v1/notebook")
    lab.settle()

    def host_of_link(asked):
        return lab.alice.at(asked).post("/v1/notebook/link")["link"].split("/")[2]

    assert host_of_link("gpu3") == "10.0.0.3:7780"
    lab.nodes["gpu3"].gateway_facts = GatewayFacts()
    assert host_of_link("gpu3") == "10.0.0.1:7780"  # the leader
    lab.ada.post("/v1/nodes/gpu1/drain")
    assert host_of_link("gpu3") == "10.0.0.2:7780"
    assert host_of_link("gpu1") == "10.0.0.1:7780"
    lab.nodes["gpu2"].gateway_facts = GatewayFacts()
    assert host_of_link("gpu3") == "10.0.0.1:7780"


def test_a_link_has_the_domain_even_if_the_node_that_was_asked_has_none():
    lab = Lab(2)
    lab.nodes["gpu1"].gateway_facts = GatewayFacts(url="https://10.0.0.1:7780", domain="gpu.example.com")
    lab.alice.post("/v1/notebook")
    lab.settle()
    link = lab.alice.at("gpu2").post("/v1/notebook/link")["link"]
    assert link.startswith("https://notebook-alice.gpu.example.com:7780/")
