"""Show the cluster's log, recover it, rotate its keys, and create join tokens."""

from msgspec.structs import replace

from gpulayer.api.components.cluster import LogMember, LogStatus
from gpulayer.model.nodes.address import Address
from tests.api.lab import Lab


def log(last_index, *, last_term=1, role="follower", members=None, remarks=None):
    return LogStatus(
        role=role,
        last_index=last_index,
        last_term=last_term,
        members=members or {},
        remarks=remarks or {},
        first_index=2,
        snapshot_index=1,
        last_write_seconds=0.00123456,
        waiting_write_seconds=0.98765,
    )


def with_three_logs():
    """gpu1 and gpu2 vote, gpu3 is a standby, and gpu4 has no log."""
    lab = Lab(4)
    lab.state = replace(lab.state, voters=frozenset({"n-gpu1", "n-gpu2"}), standbys=frozenset({"n-gpu3"}))
    lab.nodes["gpu2"].is_voter = True
    lab.nodes["gpu3"].is_standby = True
    for name in ("gpu1", "gpu2", "gpu3"):
        lab.nodes[name].log = log(12)
    for name in lab.nodes:
        lab.ada.at(name).quietly.get("/v1/whoami")
    return lab


def test_the_cluster_status_comes_from_the_leader_or_says_why_it_does_not(snapshot):
    lab = with_three_logs()
    members = {
        "n-gpu2": LogMember(match=9, answered_seconds_ago=0.12345),
        "n-gpu3": LogMember(match=0, answered_seconds_ago=None),
    }
    remarks = {"n-gpu3": "it has not caught up", "n-gpu4": "there are enough voters"}
    lab.nodes["gpu1"].log = log(12, role="leader", members=members, remarks=remarks)
    lab.ada.at("gpu4").get("/v1/cluster")
    lab.nodes["gpu1"].hangs = True
    lab.ada.at("gpu4").get("/v1/cluster", only=("leader", "members", "log", "log_unknown"))
    lab.lose_leader()
    lab.ada.at("gpu2").get("/v1/cluster", only=("leader", "members", "log", "log_unknown"))
    assert lab.transcript == snapshot


def test_a_recovery_is_refused_unless_this_node_has_the_best_log_and_no_leader(snapshot):
    lab = with_three_logs()
    for name in ("gpu1", "gpu2"):
        lab.ada.at(name).post("/v1/cluster/recover")
    lab.lose_leader()
    lab.ada.at("gpu4").post("/v1/cluster/recover")
    lab.nodes["gpu3"].log = log(5, last_term=2)
    lab.ada.at("gpu2").post("/v1/cluster/recover")
    lab.set_node("gpu2", "silent")
    lab.ada.at("gpu4").post("/v1/cluster/recover")
    assert lab.transcript == snapshot


def test_a_recovery_names_the_missing_nodes_and_acts_only_when_confirmed(snapshot):
    lab = with_three_logs()
    ada = lab.ada.at("gpu2")
    lab.lose_leader()
    ada.post("/v1/cluster/recover")
    lab.nodes["gpu1"].hangs = True
    lab.nodes["gpu3"].hangs = True
    ada.post("/v1/cluster/recover")
    ada.post("/v1/cluster/recover", {"confirmed": True})
    lab.after(6, lambda: setattr(lab, "leader", "gpu2"))
    ada.post("/v1/cluster/recover", {"confirmed": True})
    assert lab.transcript == snapshot


def test_a_rotation_reports_its_step_and_the_nodes_that_it_waits_for(snapshot):
    lab = Lab()
    lab.wait(5)
    lab.ada.post("/v1/cluster/rotate-keys")
    rotation = lab.ada.post("/v1/cluster/rotate-ca", only=("step", "finishes", "waiting_for"))
    lab.ada.post("/v1/cluster/rotate-ca", {"finish": True}, only=("step", "finishes", "waiting_for"))
    assert rotation["new_authority"] != lab.ada.quietly.get("/v1/cluster")["authority"]
    assert lab.transcript == snapshot


def test_a_join_token_names_an_address_that_the_new_node_can_reach(snapshot):
    lab = Lab()
    lab.ada.post("/v1/join-tokens", {"uses": 3, "lasts_seconds": 60})
    keys = ("seed", "bind", "node")
    for body in (
        {"node": "gpu2"},
        {"node": "gpu1"},
        {"node": "gpu2", "uses": 2},
        {"advertise": "[fd00::1]"},
        {"advertise": "gpu1.example.org"},
        {"advertise": "localhost"},
        {"advertise": "10.0.0.1:7701"},
    ):
        lab.ada.post("/v1/join-tokens", body, only=keys)
    lab.note("gpu1 listens on loopback")
    lab.nodes["gpu1"].peer_address = Address("127.0.0.1", 7701)
    lab.ada.post("/v1/join-tokens")
    lab.ada.post("/v1/join-tokens", {"advertise": "127.0.0.1"}, only=keys)
    lab.note("gpu1 is private")
    lab.nodes["gpu1"].peer_address = None
    lab.ada.post("/v1/join-tokens")
    assert lab.transcript == snapshot


def test_readiness_says_why_a_node_is_not_ready(snapshot):
    lab = Lab()
    lab.rita.get("/readyz")
    lab.nodes["gpu1"].not_ready = "adopting replicas"
    lab.rita.get("/readyz")
    lab.rita.get("/healthz")
    assert lab.transcript == snapshot
