"""Colleagues create their own keys for shared models, within limits for each person, on three real nodes."""

import pytest

from gpulayer import PermissionDenied
from tests.gateway.harness import request
from tests.integration.daemon import wait_for
from tests.integration.inference import wait_for_refusal
from tests.integration.local_cluster import Hosts
from tests.integration.team import ENGINE, ENV, Colleague, ask, headers_of, listed
from tests.integration.traffic import gateway_port


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    hosts = Hosts(tmp_path_factory.mktemp("hosts"), 3)
    try:
        node = hosts.start()[1]
        jobs = (
            node.submit(ENGINE, name="team", model="team", shared=True, env=ENV),
            node.submit(ENGINE, name="closed", model="closed", env=ENV),
        )
        for job in jobs:
            node.wait_ready(job)
        yield hosts
    finally:
        hosts.end()


@pytest.fixture(scope="module")
def ports(hosts):
    return [gateway_port(node) for node in hosts.all]


def test_a_colleagues_key_opens_a_model_exactly_while_it_is_shared(hosts, ports):
    alice = Colleague(hosts[2], "alice")
    key = alice.new_key(ports)
    assert (key["opens"], key["notes"], listed(ports[0], key)) == (["team"], [], ["team"])
    assert [ask(ports[2], key, model).status for model in ("team", "closed")] == [200, 403]
    assert "not shared" in ask(ports[2], key, "closed").json["error"]["message"]
    assert "--shared" in alice.cli("token", "create", "--role", "invoke", "--job", "closed").stderr
    done = alice.cli("token", "create", "--role", "invoke", "--model", "closed")
    assert "not shared" in done.stderr
    assert "opens nothing" in done.stderr
    assert "for the model closed" in done.stderr
    assert (alice.cli("chat", "team", "Hello").stdout, len(alice.client.tokens())) == ("aaa\n", 2)
    assert "team" in alice.cli("chat", "closed", "Hello").stderr
    assert alice.client.allowance()["base_url"] == f"http://127.0.0.1:{ports[1]}/v1"

    endpoint = hosts[1].replica("closed")["endpoint"]
    assert hosts[1].cli("job", "update", "closed", "--shared").returncode == 0
    wait_for(lambda: ask(ports[2], key, "closed").status == 200)
    assert [(each["name"], each["state"]) for each in alice.client.allowance()["models"]] == [
        ("closed", "ready"),
        ("team", "ready"),
    ]
    assert hosts[1].cli("job", "update", "closed", "--unset", "shared").returncode == 0
    wait_for_refusal(lambda: ask(ports[2], key, "closed"), 403)
    assert hosts[1].replica("closed")["endpoint"] == endpoint


def test_an_automatic_rollback_does_not_share_a_model_again(hosts, tmp_path):
    node, fail = hosts[1], tmp_path / "fail"
    script = 'if [ -n "$BAD" ]; then until [ -e "$BAD" ]; do sleep 0.05; done; exit 1; fi; exec "$@"'
    job = node.submit(["sh", "-c", script, "sh", *ENGINE], name="slow", model="slow", shared=True, env=ENV)
    try:
        node.wait_ready(job)
        for change in (("--env", f"BAD={fail}"), ("--unset", "shared", "--private")):
            assert node.cli("job", "update", job, *change, "--detach").returncode == 0
        fail.touch()
        gateway = node.wait_job(job, lambda status: status["revision"] == 4)["gateway"]
        assert (gateway["shared"], gateway["private"]) == (False, True)
    finally:
        node.cancel(job)


def test_sharing_a_model_does_not_share_its_management_paths(hosts, ports):
    bob = Colleague(hosts[2], "bob", "user")
    with pytest.raises(PermissionDenied):
        bob.client.create_token("invoke", job="team", manages=True)
    key = bob.new_key(ports[:1], manages=True)
    assert ask(ports[0], key, "team").status == 200
    assert request(ports[0], "POST", "/s/team/flush_cache", {}, headers_of(key)).code == "management_key_required"


def test_a_persons_budget_holds_for_all_their_keys_and_a_new_key_does_not_reset_it(hosts, ports, tmp_path):
    (tmp_path / "cluster.toml").write_text(
        '[policy]\nmonthly-budget = "1k"\n\n[limits.dave]\nmonthly-budget = "unlimited"\n'
    )
    assert (done := hosts[1].cli("apply", str(tmp_path / "cluster.toml"))).returncode == 0, done.stderr
    try:
        carol, dave = Colleague(hosts[2], "carol"), Colleague(hosts[3], "dave")
        first, of_dave = carol.new_key(ports), dave.new_key(ports)
        assert ask(ports[0], first, "team", max_tokens=590).status == 200
        wait_for(lambda: carol.client.allowance()["budget_left"] == 400)
        assert "600 of 1000 tokens/month used" in carol.cli("whoami").stdout
        assert ask(ports[1], first, "team", max_tokens=390).status == 200
        carol.client.revoke_token(first["id"])
        wait_for(lambda: carol.client.allowance()["budget_left"] == 0)
        second = carol.new_key(ports, budget_tokens=10**6)
        for port in ports:
            wait_for(
                lambda port=port: request(port, "GET", "/v1/key", None, headers_of(second)).json["budget_left"] == 0
            )
            assert ask(port, second, "team").code == "insufficient_quota"
        assert [ask(ports[0], of_dave, "team", max_tokens=2000).status for _ in range(2)] == [200, 200]
        assert hosts[1].cli("policy", "set", "--owner", "carol", "--monthly-budget", "2k").returncode == 0
        wait_for(lambda: ask(ports[2], second, "team").status == 200)
    finally:
        hosts[1].client().set_policy(limits={"tokens_per_month": None})


def test_a_consumer_sees_and_changes_only_their_own_keys_and_usage(hosts, ports):
    erin, frank = Colleague(hosts[2], "erin"), Colleague(hosts[2], "frank")
    own, other = erin.new_key(ports[:1], budget_tokens=10**6), frank.new_key(ports[:1], budget_tokens=10**6)
    assert [ask(ports[0], key, "team").status for key in (own, other)] == [200, 200]
    wait_for(lambda: {"erin", "frank"} <= {row["owner"] for row in hosts[1].client().token_usage()["rows"]})
    usage = erin.client.token_usage()
    assert ([row["owner"] for row in usage["rows"]], usage["total"]["requests"]) == (["erin"], 1)
    assert erin.cli("token", "update", own["id"], "--label", "laptop").returncode == 0
    assert [(each["id"], each["label"]) for each in erin.client.tokens()] == [(own["id"], "laptop")]
    for refused in (
        lambda: erin.client.revoke_token(other["id"]),
        lambda: erin.client.update_token(other["id"], label="mine"),
        lambda: erin.client.create_token("user", user="erin"),
        lambda: erin.client.create_token("invoke", user="frank"),
        erin.client.jobs,
    ):
        with pytest.raises(PermissionDenied):
            refused()
