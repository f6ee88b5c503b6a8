"""Show the cluster's status, audit its nodes, discover its metrics, and manage the destinations of notifications."""

from gpulayer.api.components.replicas import AuditReport, Difference
from gpulayer.model.nodes.address import Address
from tests.api.lab import START_UTC, Lab

JOBS = ("leader", "jobs", "queued", "services", "unhealthy", "log_unknown")


def with_jobs():
    lab = Lab()
    lab.ran(lab.alice, "done")
    lab.serve(lab.alice, "web", node="gpu2")
    lab.serve(lab.alice, "half", replicas=2)
    lab.set_status("half", 1, state="starting", endpoint=None)
    lab.run(lab.bob, "train", gpus=2, node="gpu2")
    lab.submit(lab.bob, "large", gpus=4)
    return lab


def names_in(document):
    return {key: [each["name"] for each in document[key]] for key in ("queued", "services", "unhealthy")}


def test_the_status_sorts_the_jobs_into_queued_serving_and_unhealthy(snapshot):
    lab = with_jobs()
    lab.nodes["gpu2"].warnings = ("the clock is 3s behind",)
    keys = ("leader", "version", "node", "gateway_url", "nodes_by_state", "gpus", "warnings", "jobs", "queued")
    at_leader = lab.ada.get("/v1/status", only=(*keys, "problems"))
    elsewhere = lab.alice.at("gpu2").get("/v1/status", only=(*keys, "problems"))
    assert names_in(at_leader) == {"queued": ["large"], "services": ["web"], "unhealthy": ["half"]}
    assert names_in(elsewhere) == names_in(at_leader)
    assert [each["name"] for each in elsewhere["nodes"]] == ["gpu1", "gpu2"]
    assert lab.transcript == snapshot


def test_without_the_leader_the_status_counts_the_jobs_that_the_nodes_report(snapshot):
    lab = with_jobs()
    ada = lab.ada.at("gpu2")
    ada.quietly.get("/v1/whoami")
    lab.nodes["gpu1"].hangs = True
    ada.get("/v1/status", only=JOBS)
    lab.lose_leader()
    ada.get("/v1/status", only=(*JOBS, "away", "problems"))
    assert lab.transcript == snapshot


def test_an_audit_of_all_nodes_adds_up_their_reports_and_names_those_without_one(snapshot):
    lab = Lab(5)
    stray = Difference(kind="stray", text="pid 7 belongs to no replica", pids=(7,))
    for number, node in enumerate(lab.nodes.values(), 1):
        node.audit_report = AuditReport(
            checked_at_utc=START_UTC - number, differences=(stray,), replicas_checked=number, processes_seen=10
        )
    lab.nodes["gpu3"].hangs = True
    lab.set_node("gpu4", "silent")
    lab.set_node("gpu5", "left")
    lab.alice.get("/v1/audit")
    lab.rita.get("/v1/audit")
    lab.rita.get("/v1/audit?all=true")
    assert lab.transcript == snapshot


def test_prometheus_discovers_the_members_with_their_labels(snapshot):
    lab = Lab(4)
    lab.set_capabilities("gpu2", labels=(("rack.row", "b"),))
    lab.nodes["gpu3"].api_address = None
    lab.set_node("gpu4", "left")
    lab.rita.get("/v1/discovery/prometheus")
    lab.note("gpu3 listens on loopback")
    node = lab.nodes["gpu3"]
    node.is_standby = True
    node.api_address = Address("127.0.0.1", 7700)
    node.more_components["bind_address"] = "localhost"
    lab.rita.at("gpu3").get("/v1/discovery/prometheus")
    assert lab.transcript == snapshot


def test_a_destination_shows_its_pending_notices_and_its_problem(snapshot):
    lab = Lab()
    lab.ada.post("/v1/notifications/ops/test")
    lab.ada.post("/v1/notifications/ops", {"webhook": "https://hooks.example/ops", "format": "slack"})
    lab.ada.post("/v1/notifications/ops/test")
    lab.nodes["gpu1"].problems_of_delivery["ops"] = "status 500"
    lab.alice.get("/v1/notifications")
    lab.ada.delete("/v1/notifications/opps")
    lab.ada.delete("/v1/notifications/ops")
    assert lab.transcript == snapshot


def test_prometheus_scrapes_an_open_replica_directly_and_a_closed_one_through_its_node(snapshot):
    lab = Lab(1)
    scraped = {"PROMETHEUS_PATH": "/stats"}
    lab.serve(lab.alice, "silent")
    lab.serve(lab.alice, "web", env=scraped)
    lab.nodes["gpu1"].on_loopback = {"llm"}
    lab.serve(lab.alice, "llm", env=scraped, expose=True, model=["qwen"])
    lab.rita.get("/v1/discovery/prometheus?targets=replicas")
    lab.rita.get("/v1/discovery/prometheus")
    lab.rita.get("/v1/replica-metrics?instance=none")
    assert lab.transcript == snapshot
