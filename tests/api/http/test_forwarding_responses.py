"""Forward a request to the leader: during an election, without a quorum, and to a leader of an older release."""

import pytest

from gpulayer.core.cluster.commands import RevokeToken, SuspendPerson
from tests.api.lab import START_UTC, Lab

TRAIN = {"name": "train", "command": ["work"]}


@pytest.fixture
def lab():
    """gpu1, gpu2 and gpu3 vote. gpu4 has no log, and knows the tokens of ada and alice."""
    lab = Lab(4)
    lab.shows_commands_whole = False
    for name in ("gpu2", "gpu3"):
        lab.nodes[name].is_voter = True
    for client in (lab.ada, lab.alice):
        for name in ("gpu2", "gpu4"):
            client.at(name).quietly.get("/v1/whoami")
    return lab


def elect(lab, name):
    return lambda: setattr(lab, "leader", name)


@pytest.mark.parametrize("asked", ["gpu2", "gpu4"])
def test_a_request_waits_for_an_election(lab, snapshot, asked):
    lab.lose_leader()
    lab.after(2.01, elect(lab, "gpu2"))
    lab.alice.at(asked).post("/v1/jobs", TRAIN, only=("name",))
    assert lab.transcript == snapshot


def test_the_error_without_a_leader_says_whether_an_election_can_succeed(lab, snapshot):
    alice = lab.alice.at("gpu4")
    lab.lose_leader()
    alice.get("/v1/jobs")
    lab.set_node("gpu3", "unsupervised")
    alice.get("/v1/jobs")
    lab.bob.at("gpu4").get("/v1/whoami")
    lab.ada.at("gpu4").post("/v1/weight-uploads")
    lab.note("gpu4 knows no voter")
    for node in lab.nodes.values():
        node.is_voter = False
    alice.get("/v1/jobs")
    lab.nodes["gpu4"].removal_notice = "gpu2 reports that this node was removed"
    alice.get("/v1/jobs")
    assert lab.transcript == snapshot


def test_a_leader_that_cannot_be_reached_is_named(lab, snapshot):
    lab.set_node("gpu1", "silent")
    lab.alice.at("gpu4").get("/v1/jobs")
    assert lab.transcript == snapshot


@pytest.mark.parametrize(
    ("method", "headers", "status"),
    [("GET", {}, "repeated"), ("POST", {"idempotency-key": "k1"}, "repeated"), ("POST", {}, "unknown")],
)
def test_only_an_idempotent_request_is_repeated_when_the_leader_is_replaced(lab, snapshot, method, headers, status):
    lab.nodes["gpu1"].hangs = True
    lab.after(1.01, elect(lab, "gpu2"))
    body = TRAIN if method == "POST" else None
    document = lab.request(lab.alice.at("gpu4"), method, "/v1/jobs", body, headers=headers)
    assert (document.get("code") == "no_answer") == (status == "unknown")
    assert lab.transcript == snapshot


def test_a_stale_read_is_answered_from_the_local_log_with_its_age(lab, snapshot):
    lab.nodes["gpu2"].age_seconds = 4.2
    lab.lose_leader()
    lab.set_node("gpu3", "silent")
    lab.alice.at("gpu2").get("/v1/jobs?stale=ok")
    lab.alice.at("gpu2").get("/v1/jobs?stale=yes")
    lab.alice.at("gpu4").get("/v1/jobs?stale=ok", only=("code",))
    assert lab.transcript == snapshot


def test_a_node_with_the_log_serves_a_specification_itself(lab, snapshot):
    lab.submit(lab.alice, "train")
    for name in ("gpu2", "gpu4"):
        lab.alice.at(name).get("/v1/jobs/train/spec", only=("name",))
    assert lab.transcript == snapshot


def test_a_request_that_an_older_leader_could_not_parse_is_refused_with_its_cause(snapshot):
    lab = Lab(level=9)
    lab.shows_commands_whole = False
    lab.nodes["gpu1"].supported_level = 9
    alice = lab.alice.at("gpu2")
    alice.post("/v1/jobs", {**TRAIN, "kind": "service"}, only=("name",))
    alice.post("/v1/secrets/PW", {"value": "secret"}, only=())
    newer = {"secrets": ["PW"], "env": {"URL": "db:${PW}"}}
    alice.post("/v1/jobs", {**TRAIN, "kind": "service", "name": "db", **newer})
    alice.post("/v1/jobs/train/update", {"changes": newer})
    alice.post("/v1/jobs", {"command": 5})
    assert lab.transcript == snapshot


def test_another_node_asks_the_leader_about_a_person_only_after_the_catalog_has_changed(snapshot):
    lab = Lab()
    alice = lab.alice.at("gpu2")
    alice.get("/v1/whoami", only=("end_date_utc",))
    lab.ada.quietly.post("/v1/people/alice/end-date", {"end_date_utc": START_UTC + 600})
    lab.publish_catalog(standings_version=1)
    for _ in range(2):
        alice.get("/v1/whoami", only=("end_date_utc",))
    lab.ada.quietly.post("/v1/people/alice/suspend")
    lab.publish_catalog(standings_version=2)
    alice.get("/v1/whoami")
    lab.ada.quietly.post("/v1/people/alice/restore")
    alice.get("/v1/whoami", only=("name",))
    assert lab.transcript == snapshot


@pytest.mark.parametrize("loss", [RevokeToken(token="t-bob"), SuspendPerson(name="bob")])
def test_a_stream_is_cut_when_its_reader_loses_access(loss):
    lab = Lab()
    lab.run(lab.alice, "train")
    lab.after(3.1, lambda: lab.do(loss))
    assert len(lab.bob.quietly.get("/v1/jobs/train/watch")) == 1
    assert 3 < lab.now_utc - START_UTC < 4
