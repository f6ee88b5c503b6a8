"""A route to a server outside the cluster, through the command line and three real nodes that run no service."""

import os
import signal
from pathlib import Path

import pytest

from tests.accounts import UserOf
from tests.gateway.engine import CHAT
from tests.gateway.harness import make_trust, request
from tests.gateway.provider import Provider
from tests.integration.daemon import is_alive, wait_for
from tests.integration.inference import ENGINE, ENV, ask, new_key, wait_for_refusal
from tests.integration.local_cluster import Hosts
from tests.integration.traffic import gateway_port
from tests.own_ports import free_port

FIRST, SECOND = "sk-first-0123456789abcdef", "sk-second-0123456789abcdef"


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    hosts = Hosts(tmp_path_factory.mktemp("hosts"), 3)
    try:
        yield hosts.start()
    finally:
        hosts.end()


@pytest.fixture(scope="module")
def provider(hosts):
    """Provide a server with a private CA, which is in n1's ca.pem, and whose key is in the secret THEIRS."""
    certificate, key, _ = make_trust(hosts[1].home, names=("localhost",))
    made = Provider("provider").with_tls(certificate, key).start()
    assert hosts[1].cli("secret", "set", "THEIRS", stdin=FIRST).returncode == 0
    yield made
    made.kill()


def set_chat(hosts, provider, *more):
    done = hosts[1].cli(
        "route", "set", "chat", provider.url, "--model", "big", "--secret", "THEIRS", "--ca", "ca.pem", *more
    )
    assert done.returncode == 0, done.stderr
    return done


def key_seen(provider, node, key):
    """Return the key with which a request through a node has reached the provider, or None."""
    answer = request(gateway_port(node), "POST", CHAT, {"model": "chat"}, {"Api-Key": key})
    return provider.heads[-1][1]["authorization"].removeprefix("Bearer ") if answer.status == 200 else None


def test_a_users_key_reaches_a_shared_url_through_every_node_and_is_counted(hosts, provider):
    bob = UserOf(hosts[1], "bob")
    assert "shared, leaves the cluster" in set_chat(hosts, provider, "--shared").stdout
    key = bob.client().create_token("invoke")["token"]
    for node in hosts.all:
        wait_for(lambda node=node: key_seen(provider, node, key) == FIRST)
    (listed,) = bob.client().routes()
    assert (listed["shared"], listed["leaves_cluster"], listed["urls"][0]["url"]) == (True, True, provider.url)
    wait_for(lambda: [(row["model"], row["requests"]) for row in bob.client().token_usage()["rows"]] == [("big", 3)])
    assert "needs the role admin" in bob.cli("route", "set", "mine", provider.url).stderr
    assert "no longer shared" in set_chat(hosts, provider).stderr
    wait_for_refusal(lambda: ask(gateway_port(hosts[2]), {"token": key}, "chat"), 403)


def test_a_failed_request_is_traced_by_its_id_for_its_caller_and_admins_only(hosts, provider):
    dead = f"http://127.0.0.1:{free_port()}/v1"
    hosts[1].client().set_route("dead", dead, shared=True)
    carol = UserOf(hosts[1], "carol")
    port = gateway_port(hosts[3])
    id = ask(port, new_key(hosts[1], [port], "--user", "carol"), "dead").headers["X-Request-Id"]
    assert id
    (found,) = wait_for(lambda: carol.client().recent_requests(match=id)["requests"])
    assert (found["owner"], found["node"], found["status"], found["outcome"]) == ("carol", "n3", 502, "failed")
    assert hosts[2].cli_json("usage", "--requests", "--match", id) == {"requests": [found], "missing": []}
    assert "cannot be reached" in carol.cli("usage", "--requests").stdout
    assert UserOf(hosts[1], "dave").client().recent_requests(match=id)["requests"] == []
    assert id in hosts[3].log_path.read_text()


@pytest.mark.full
def test_a_url_has_traffic_figures_like_a_service(hosts, provider):
    dead = f"http://127.0.0.1:{free_port()}/v1"
    hosts[1].client().set_route("counted", dead)
    port = gateway_port(hosts[3])
    key = new_key(hosts[1], [port])

    def errors():
        assert ask(port, key, "counted").status == 502
        (listed,) = (each for each in hosts[1].client().routes() if each["name"] == "counted")
        return listed["urls"][0]["traffic"]["errors"]

    wait_for(errors, 60)
    assert "100%" in hosts[1].cli("route", "list").stdout.partition(dead)[2].splitlines()[0]


def test_azures_url_keeps_its_api_version(hosts, provider):
    query = "?api-version=2024-10-21"
    done = hosts[1].cli("route", "set", "azure", provider.url + query, "--secret", "THEIRS", "--ca", "ca.pem")
    assert done.returncode == 0, done.stderr
    port = gateway_port(hosts[1])
    assert ask(port, new_key(hosts[1], [port]), "azure").status == 200
    path, headers = provider.heads[-1]
    assert (path, headers["api-key"], "authorization" in headers) == (CHAT + query, FIRST, False)
    hosts[1].client().remove_route("azure")


def test_an_outside_budget_neither_counts_nor_stops_local_models(hosts, provider):
    assert hosts[1].cli("policy", "set", "--owner", "erin", "--outside-budget", "20").returncode == 0
    set_chat(hosts, provider)
    hosts[1].submit(ENGINE, name="local", model="local", env=ENV)
    hosts[1].wait_ready("local")
    hosts[1].client().set_route("both", "chat", fallbacks="local")
    first, other = ports = [gateway_port(hosts[1]), gateway_port(hosts[3])]
    key = new_key(hosts[1], ports, "--user", "erin")
    assert [ask(first, key, model).status for model in ["local"] * 3 + ["chat"] * 3] == [200] * 5 + [429]
    wait_for(lambda: request(other, "GET", "/v1/key", None, {"Api-Key": key["token"]}).json["limits"][0]["left"] == 0)
    assert "--outside-budget" in ask(other, key, "chat").json["error"]["message"]
    assert [ask(other, key, model).json["replica"] for model in ("local", "both")] == ["local"] * 2
    assert UserOf(hosts[1], "erin").client().allowance()["outside_budget_left"] == 0
    hosts[1].client().remove_route("both")
    assert hosts[1].cli("job", "cancel", "local").returncode == 0


def test_with_an_outside_budget_of_0_no_prompt_leaves(hosts, provider):
    assert hosts[1].cli("policy", "set", "--owner", "fay", "--outside-budget", "0").returncode == 0
    set_chat(hosts, provider)
    port = gateway_port(hosts[1])
    hers, other = new_key(hosts[1], [port], "--user", "fay"), new_key(hosts[1], [port])
    assert ask(port, other, "chat").status == 200
    sent = len(provider.heads)
    assert (ask(port, hers, "chat").code, len(provider.heads)) == ("permission_denied", sent)
    assert UserOf(hosts[1], "fay").client().allowance()["outside_budget_left"] == 0


def test_an_exported_route_applies_unchanged(hosts, provider):
    node = hosts[1]
    set_chat(hosts, provider, "--shared", "--timeout", "90s")
    (node.home / "exported.toml").write_text(node.cli("export").stdout)
    settings = f'url = "{provider.url}", model = "big", secret = "THEIRS", ca = "ca.pem", timeout = "90s"'
    (node.home / "own.toml").write_text(
        f'[routes.chat]\ntargets = "{provider.url}"\nshared = true\nurls = [{{ {settings} }}]'
    )
    for name in ("exported.toml", "own.toml"):
        assert node.cli_json("apply", name)["changes"] == []
    set_chat(hosts, provider)
    assert [each["key"] for each in node.cli_json("apply", "own.toml")["changes"][0]["differences"]] == [
        "urls",
        "shared",
    ]


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        (("https://user:hush@localhost/v1",), "cannot have a user"),
        (("https://localhost/v1?key=hush",), "cannot have a user"),
        (("https://localhost/v1", "--secret", "sk-hush"), "has no secret of the name"),
        pytest.param(("https://localhost/v1/chat/completions",), "leave out /chat/completions", marks=pytest.mark.full),
        pytest.param(("https://localhost/v1", "--ca", "node.key"), "has no certificate", marks=pytest.mark.full),
        pytest.param(("https://localhost/v1", "--ca", "none.pem"), "cannot read", marks=pytest.mark.full),
        pytest.param(("https://localhost:99999",), "malformed", marks=pytest.mark.full),
        pytest.param(("llm", "--model", "big"), "the route has none", marks=pytest.mark.full),
        (("https://localhost/a", "https://localhost/b", "--secret", "THEIRS"), "each would get the same key"),
    ],
)
def test_a_bad_url_is_refused_without_quoting_a_key(hosts, provider, arguments, cause):
    refused = hosts[1].cli("route", "set", "bad", *arguments)
    assert (refused.returncode != 0, cause in refused.stderr, "hush" in refused.stderr) == (True, True, False), refused


@pytest.mark.full
def test_a_providers_key_survives_a_rotation_of_the_gossip_key(hosts, provider):
    set_chat(hosts, provider)
    key, catalog = hosts[1].client().create_token("invoke")["token"], hosts[3].data_dir / "catalog.cbor"
    wait_for(lambda: key_seen(provider, hosts[3], key))
    before = catalog.read_bytes().partition(b"gossip-")[2][:8]
    assert hosts[1].cli("cluster", "rotate-keys").returncode == 0
    wait_for(lambda: catalog.read_bytes().partition(b"gossip-")[2][:8] != before)
    wait_for(lambda: key_seen(provider, hosts[3], key) == FIRST)


def test_a_changed_key_is_used_at_once_stays_encrypted_and_survives_a_restart_without_a_leader(hosts, provider):
    """This ends the cluster."""
    set_chat(hosts, provider)
    node, key = hosts[3], hosts[1].client().create_token("invoke")["token"]
    assert "in use by route chat" in hosts[1].cli("secret", "remove", "THEIRS").stderr
    catalog = node.data_dir / "catalog.cbor"
    hosts[1].client().set_secret("THEIRS", "two\nlines")
    answer = lambda port: request(port, "POST", CHAT, {"model": "chat"}, {"Api-Key": key})  # noqa: E731
    wait_for(lambda: b"secret THEIRS has a space, a line break" in answer(gateway_port(node)).body)
    hosts[1].client().set_secret("THEIRS", SECOND)
    wait_for(lambda: key_seen(provider, node, key) == SECOND)
    hosts[1].client().set_route("marks-the-file", "chat")
    wait_for(lambda: b"marks-the-file" in catalog.read_bytes())

    shown = [hosts[1].cli(*each).stdout.encode() for each in (("route", "list", "--json"), ("export",), ("events",))]
    stored = [path.read_bytes() for each in hosts.all for path in each.home.rglob("*") if path.is_file()]
    started = [
        Path(f"/proc/{pid}/{name}").read_bytes() for pid in node.gateway_workers() for name in ("cmdline", "environ")
    ]
    assert all(shown)
    assert not [text for text in (*shown, *stored, *started) if FIRST.encode() in text or SECOND.encode() in text]

    (worker,) = node.gateway_workers()
    for each in hosts.all:
        each.kill9()
    os.kill(worker, signal.SIGKILL)
    wait_for(lambda: not is_alive(worker))
    node.spawn()
    wait_for(lambda: node.gateway_workers())
    wait_for(lambda: node.is_running and node.socket.exists() and key_seen(provider, node, key) == SECOND)
