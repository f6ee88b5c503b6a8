"""An admin gives the model of a colleague who has left to another one, while the team uses it."""

import subprocess
from types import SimpleNamespace

import pytest

from gpulayer import Refused
from tests.accounts import Accounts, UserOf, open_directory
from tests.integration.commands import run
from tests.integration.conftest import TWO_GPUS
from tests.integration.daemon import GPULAYER, Daemon, wait_for
from tests.integration.team import ENGINE, ENV, Colleague, ask
from tests.integration.traffic import gateway_port

SERVER = """
import getpass, http.server, json, os, time
if os.environ["WORD"] == "fail":
    raise SystemExit(1)
if os.environ["WORD"] == "hang":
    time.sleep(300)
weights = open(os.environ["GPULAYER_WEIGHTS"] + "/w").read().strip()

class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(f"{getpass.getuser()} {os.environ['WORD']} {weights}").encode())

http.server.ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
"""
QUICKLY = ("--min-healthy", "0s")


@pytest.fixture
def site():
    """Alice serves the result of her training, with her code and her secret."""
    with open_directory() as home:
        accounts = Accounts(home / "accounts")
        accounts.add("alice")
        accounts.add("bob")
        (home / "code").mkdir()
        (home / "code/server.py").write_text(SERVER)
        node = Daemon(home / "node", command=accounts.command(), config=TWO_GPUS, env={"PATH": "/usr/bin:/bin"})
        try:
            node.start()
            alice, bob = UserOf(node, "alice"), UserOf(node, "bob")
            alice.client().set_secret("WORD", "hers")
            alice.run("mkdir out; echo tuned > out/w", name="train")
            options = "--service --name llm --model llm --shared --gpus 1 --secret WORD --weights train:out"
            run(alice, "submit", *options.split(), "--bundle", str(home / "code"), "--", "python3", "server.py")
            run(node, "route", "set", "chat", "llm")
            port = gateway_port(node)
            keys = {
                "llm": Colleague(node, "carol").new_key([port], job="llm"),
                "chat": node.client().create_token("invoke"),
            }

            def answers():
                return {str(ask(port, key, model).json) for model, key in keys.items()}

            yield SimpleNamespace(node=node, alice=alice, bob=bob, answers=answers)
        finally:
            node.end()


@pytest.mark.root
def test_the_model_of_a_removed_colleague_answers_throughout_and_then_needs_nothing_of_hers(site):
    node = site.node
    run(node, "cluster", "remove-person", "alice")
    UserOf(node, "dave").client().set_secret("WORD", "his")
    refusals = {"bobb": "knows no", "carol": "knows no", "root": "--trust", "bob": "no secret", "dave": "Unix account"}
    for owner, why in refusals.items():
        assert why in node.cli("job", "give", "llm", owner).stderr
    site.bob.client().set_secret("WORD", "his")
    run(node, "policy", "set", "--owner", "bob", "--max-gpus", "1")

    seen = site.answers()
    with subprocess.Popen([*GPULAYER, "job", "give", "llm", "bob", *QUICKLY, "--data-dir", node.data_dir]) as giving:
        wait_for(lambda: seen.update(site.answers()) or giving.poll() is not None)
    assert (giving.returncode, node.job("llm")["owner"]) == (0, "bob")
    assert seen | site.answers() == {"alice hers tuned", "bob his tuned"}
    assert not any("stops first" in each["text"] for each in node.call("GET", "/v1/jobs/llm/events"))
    assert "former owner" in site.bob.cli("job", "cp", "llm:server.py", "-", "--attempt", "1").stderr

    wait_for(lambda: node.cli("secret", "remove", "WORD", "--owner", "alice").returncode == 0)
    run(node, "job", "prune", "train", "--owner", "alice", "--free")
    assert "belonged to alice" in site.bob.cli("job", "rollback", "llm").stderr
    run(site.bob, "job", "update", "llm", "--renew", *QUICKLY)
    assert site.answers() == {"bob his tuned"}
    assert run(site.bob, "job", "exec", "llm", "--", "id", "-un") == "bob\n"


@pytest.mark.root
def test_an_admin_stops_a_change_that_hangs_and_the_new_owner_never_enters_the_old_replica(site):
    pid = site.node.replica("llm")["pid"]
    site.bob.client().set_secret("WORD", "hang")
    site.node.client().job("llm").give("bob")
    assert "former owner" in site.bob.cli("job", "exec", "llm", "--", "id").stderr
    with pytest.raises(Refused):
        site.bob.client().job("llm").rollback()
    assert site.node.cli("job", "rollback", "llm", "--to", "99").returncode != 0
    assert site.node.job("llm")["owner"] == "bob"
    run(site.node, "job", "rollback", "llm")
    assert (site.node.job("llm")["owner"], site.node.replica("llm")["pid"]) == ("alice", pid)
    assert site.answers() == {"alice hers tuned"}


@pytest.mark.root
@pytest.mark.full
def test_on_a_full_cluster_the_model_keeps_its_gpu_whether_the_change_fails_or_succeeds(site):
    node = site.node
    for _ in range(2):
        node.batch(["sleep", "300"], gpus=1)
    run(node, "cluster", "remove-person", "alice")
    site.bob.client().set_secret("WORD", "fail")
    assert node.cli("job", "give", "llm", "bob").returncode == 1
    assert (node.job("llm")["owner"], site.answers()) == ("alice", {"alice hers tuned"})
    site.bob.client().set_secret("WORD", "his")
    run(node, "job", "give", "llm", "bob")
    assert site.answers() == {"bob his tuned"}


@pytest.mark.root
@pytest.mark.full
def test_a_parked_model_changes_its_owner_at_once(site):
    node = site.node
    run(node, "job", "scale", "llm", "0")
    node.client().set_secret("WORD", "mine")
    run(node, "job", "update", "llm", "--env", f"DATA={node.replica('train')['sandbox']}/work")
    assert "files of another job" in node.cli("job", "give", "llm", "root", "--trust").stderr
    run(node, "job", "update", "llm", "--unset", "env.DATA")
    done = node.cli("job", "give", "llm", "root", "--trust")
    assert (done.returncode, "untested" in done.stderr) == (0, True)
    wait_for(lambda: node.cli("secret", "remove", "WORD", "--owner", "alice").returncode == 0)
    run(node, "job", "scale", "llm", "1")
    wait_for(lambda: site.answers() == {"root mine tuned"})


@pytest.mark.full
def test_an_idle_model_on_another_node_wakes_for_its_former_owners_key(cluster):
    hosts = cluster(2)
    node = hosts[2]
    scaling = {"min_replicas": 0, "max_replicas": 1, "scale_down_after_seconds": 1}
    node.submit(ENGINE, name="llm", model="llm", shared=True, env=ENV, node=node.name, **scaling)
    port = gateway_port(node)
    key = node.client().create_token("invoke", scope="own_models")
    assert ask(port, key, "llm").status == 200
    node.wait_job("llm", lambda status: status["state"] == "idle")
    Colleague(node, "ops", "submit")
    run(node, "job", "give", "llm", "ops")
    assert ask(port, key, "llm").status == 200
    assert node.client().job("llm").history()[0]["changed"] == ["owner"]
    assert "unchanged" in node.cli("job", "give", "llm", "ops").stderr
