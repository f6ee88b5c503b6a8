"""The clients of an ended service do not reach the service that another owner starts under its names."""

import json
from types import SimpleNamespace

import pytest

from tests.accounts import Accounts, open_directory
from tests.gateway.harness import request
from tests.integration.daemon import Daemon, wait_for
from tests.integration.team import Colleague, ask, headers_of
from tests.integration.traffic import gateway_port
from tests.own_ports import free_port

pytestmark = pytest.mark.root
SERVER = """
import getpass, http.server, json, os
class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(getpass.getuser()).encode())
http.server.ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
"""
CHAT = ("--name", "chat", "--model", "chat")


@pytest.fixture
def site():
    with open_directory() as home:
        accounts = Accounts(home / "accounts")
        accounts.add("alice")
        accounts.add("bob")
        node = Daemon(home / "node", command=accounts.command(), env={"PATH": "/usr/bin:/bin"})
        try:
            node.start()
            alice, bob = (Colleague(node, name, "user") for name in ("alice", "bob"))
            yield SimpleNamespace(node=node, alice=alice, bob=bob, home=home)
        finally:
            node.end()


def submit(person, *options):
    return person.cli("submit", "--service", "--detach", *options, "--", "python3", "-c", SERVER)


def started(person, *options):
    done = submit(person, *options)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


def end(node, job):
    node.cancel(job)
    node.wait_ended(job)


def test_the_names_of_a_cancelled_model_serve_only_the_keys_of_their_next_user(site):
    node, alice, bob = site.node, site.alice, site.bob
    relayed = ("--expose-port", str(free_port()))
    first = started(alice, *CHAT, "--shared", *relayed)
    port = gateway_port(node)
    keys = [node.client().create_token("invoke"), alice.new_key([port])]
    wait_for(lambda: [ask(port, key, "chat").json for key in keys] == ["alice"] * 2)
    end(node, first)

    for options in (("--model", "chat", "--shared"), ("--name", "chat", "--expose", "--public"), relayed):
        assert "is held for 30 days" in submit(bob, *options).stderr
    plain = submit(bob, *CHAT)
    assert "chat is private" in plain.stderr
    own = bob.new_key([gateway_port(node)])
    port = gateway_port(node)
    wait_for(lambda: ask(port, own, "chat").json == "bob")
    for key in keys:
        assert ask(port, key, "chat").status == request(port, "POST", "/s/chat/", {}, headers_of(key)).status == 403

    share = ("job", "update", "chat", "--unset", "private", "--shared", "--detach")
    refused = bob.cli(*share)
    assert (refused.returncode, "is held" in refused.stderr) == (5, True)
    assert alice.cli(*refused.stderr.rpartition("with: gpulayer ")[2].split()).returncode == 0
    assert bob.cli(*share).returncode == 0
    wait_for(lambda: ask(port, keys[1], "chat").json == "bob")


@pytest.mark.full
def test_no_other_way_takes_a_held_name_but_an_admin_does(site):
    node, alice, bob = site.node, site.alice, site.bob
    his = started(bob, "--name", "old", "--model", "chat", "--shared")
    end(node, his)
    end(node, started(node, *CHAT, "--shared"))
    assert "is held" in bob.cli("job", "rerun", "--detach", his).stderr
    table = f'[services.web]\ncommand = {json.dumps(["sleep", "600"])}\nmodel = ["chat"]\nshared = true\n'
    (site.home / "set.toml").write_text(table)
    assert "is held" in bob.cli("apply", str(site.home / "set.toml")).stderr
    assert "is held" in submit(alice, *CHAT, "--shared", "--dry-run").stderr

    hers = started(alice, "--name", "app", "--model", "other")
    assert "is held" in alice.cli("job", "update", hers, "--model", "chat").stderr
    assert node.cli("job", "update", hers, "--model", "chat", "--detach").returncode == 0
