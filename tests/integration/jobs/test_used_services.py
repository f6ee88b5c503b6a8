"""A job with `--uses` reaches a service at a port of its own node, whatever becomes of that service."""

import json
import os
import shutil
import socket
import subprocess
import sys
from contextlib import suppress
from urllib.parse import urlsplit

import pytest

import gpulayer as gl
from tests.accounts import Accounts, UserOf, open_directory
from tests.gateway.harness import request
from tests.integration.daemon import Daemon, refuses, wait_for
from tests.integration.programs import sh
from tests.integration.team import ENGINE, ENV, Colleague, ask, listed
from tests.own_ports import free_port

REDIS = "exec redis-server --bind $HOST --port $PORT --save ''"
WEB = f"exec {sys.executable} -m http.server --bind $HOST $PORT"
# It answers only once its client has closed the sending side.
COUNTER = """
import os, socketserver
class Counter(socketserver.StreamRequestHandler):
    def handle(self):
        self.wfile.write(b"%d " % len(self.rfile.read()) + b"x" * 500_000)
socketserver.ThreadingTCPServer((os.environ["HOST"], int(os.environ["PORT"])), Counter).serve_forever()
"""
needs_redis = pytest.mark.skipif(not shutil.which("redis-server"), reason="needs redis-server")


def caller(client, name="api", **options):
    """Start a service that stays, and return it with its variables."""
    job = client.submit(gl.service(sh("env; echo END; exec sleep 300"), name=name, port=False, **options))
    wait_for(lambda: "END" in [line.text for line in job.logs()], what=job.status)
    return job, dict(line.text.partition("=")[::2] for line in job.logs())


def model_access(env):
    return urlsplit(env["OPENAI_BASE_URL"]).port, {"token": env["OPENAI_API_KEY"]}


def ping(port):
    try:
        with socket.create_connection(("127.0.0.1", int(port)), timeout=30) as sock:
            sock.sendall(b"PING\r\n")
            return sock.recv(100)
    except ConnectionError:
        return b""


def is_refused(port):
    with suppress(ConnectionResetError):  # the gateway resets the connections that are open when the service goes
        return request(int(port), "GET", "/").status == 503


@needs_redis
def test_a_service_keeps_its_address_for_a_private_redis_on_another_node(cluster):
    hosts = cluster(2)
    leader, other = hosts[1], hosts[2]
    done = leader.cli("submit", "--service", "--name", "redis", "--private", "--node", "n1", "--", *sh(REDIS))
    assert "only your jobs with --uses redis reach it" in done.stderr
    assert ("give redis a password" in done.stderr) == (os.geteuid() != 0 or not shutil.which("nft"))
    own = {"REDIS_URL": "redis://${REDIS_HOST}:$REDIS_PORT/$0", "OPENAI_API_KEY": "own"}
    api, env = caller(leader.client(), uses="redis", node="n2", env=own)
    port = env["REDIS_PORT"]
    assert (env["REDIS_URL"], env["OPENAI_API_KEY"]) == (f"redis://127.0.0.1:{port}/$0", "own")
    wait_for(lambda: ping(port) == b"+PONG\r\n")
    assert "used by: api" in leader.cli("job", "status", "redis").stdout

    with socket.create_connection(("127.0.0.1", int(port)), timeout=30) as kept:
        kept.sendall(b"PING\r\n")
        assert kept.recv(100) == b"+PONG\r\n"
        assert "redis is used by api" in leader.cli("job", "cancel", "redis").stderr
        with suppress(ConnectionResetError):  # Redis may close it before the gateway resets it
            assert kept.recv(1) == b""
    assert ping(port) == b""
    assert "has no live service redis" in leader.cli("job", "status", "api").stdout
    leader.wait_ended("redis")
    leader.submit(sh(REDIS), name="redis", private=True, node="n1")
    wait_for(lambda: ping(port) == b"+PONG\r\n")
    assert (api.status()["restarts"], api.status()["used_services"][0]["problem"]) == (0, None)

    with socket.create_connection(("127.0.0.1", int(port)), timeout=30) as kept:
        leader.kill9()
        other.kill9()
        assert ping(port) == b"+PONG\r\n"
        other.spawn()
        wait_for(lambda: "gateway.ready" in other.log_tail(10))
        assert ping(port) == b"+PONG\r\n"
        kept.sendall(b"PING\r\n")
        assert kept.recv(100) == b"+PONG\r\n"


def test_one_file_starts_services_that_use_each_other_and_a_model(daemon, tmp_path):
    def table(name, command, *lines):
        return "\n".join([f"[services.{name}]", f"command = {json.dumps(command)}", *lines, ""])

    file = tmp_path / "app.toml"
    line = f"env > {tmp_path}/new; mv {tmp_path}/new {tmp_path}/env; {WEB}"
    api = table("api", sh(line), 'uses = ["embed-v2=EMBED", "chat"]')
    embed = table("embed-v2", sh(f"sleep 1; {WEB}"), "expose = true", 'uses = "api"')
    chat = table("chat", ENGINE, 'model = "org/chat"', f'env.PYTHONPATH = "{ENV["PYTHONPATH"]}"')
    file.write_text(api + embed + chat)
    daemon.cli_json("apply", str(file))
    wait_for((tmp_path / "env").exists)
    env = dict(line.partition("=")[::2] for line in (tmp_path / "env").read_text().splitlines())

    assert env["EMBED_URL"] == f"http://127.0.0.1:{env['EMBED_PORT']}"
    assert request(int(env["EMBED_PORT"]), "GET", "/").status == 200
    assert ask(*model_access(env), "chat").status == 200
    assert daemon.job("chat")["kept_for"] == []
    assert daemon.cli_json("apply", str(file))["changes"] == []
    fetch = "import os, urllib.request as u; u.urlopen('http://{API_HOST}:{API_PORT}'.format(**os.environ))"
    assert daemon.wait_ended(daemon.batch([sys.executable, "-c", fetch], uses=["api"]))["state"] == "succeeded"

    file.write_text(api + chat)
    assert "would have no service embed-v2" in daemon.cli("apply", "--prune", str(file)).stderr
    assert "named nothing" in daemon.cli("job", "update", "api", "--uses", "nothing").stderr
    daemon.cancel("embed-v2")
    wait_for(lambda: is_refused(env["EMBED_PORT"]))
    assert daemon.cli("job", "update", "api", "--priority", "60").returncode == 0
    daemon.cancel("api")
    wait_for(lambda: refuses(f"127.0.0.1:{env['EMBED_PORT']}"))


@pytest.mark.root
@needs_redis
def test_only_the_accounts_of_the_job_may_use_its_port():
    def ping_as(uid, port):
        line = f"exec 3<>/dev/tcp/127.0.0.1/{port} && printf 'PING\\r\\n' >&3 && head -n 1 <&3"
        return subprocess.run(["bash", "-c", line], user=uid, capture_output=True, cwd="/").stdout

    with open_directory() as home:
        accounts = Accounts(home / "accounts")
        alice, bob = accounts.add("alice"), accounts.add("bob")
        daemon = Daemon(home, command=accounts.command(), api_port=free_port())
        try:
            daemon.start()
            daemon.submit(sh(REDIS), name="redis", private=True)
            with pytest.raises(gl.NotFound, match="named redis"):
                caller(UserOf(daemon, "bob").client(), uses="redis")
            # It takes another account by itself, as the entry point of many an image does.
            line = f"exec setpriv --reuid {alice.uid} sh -c 'echo $REDIS_PORT; exec sleep 300'"
            daemon.submit(sh(line), name="api", port=False, uses=["redis"])
            (port,) = wait_for(lambda: daemon.output("api"))
            wait_for(lambda: ping_as(alice.uid, port) == b"+PONG\r\n")  # the daemon has only 2 s to find her
            assert ping_as(bob.uid, port) == b""
            if shutil.which("nft"):
                assert ping_as(bob.uid, daemon.wait_ready("redis")[0].rpartition(":")[2]) == b""
        finally:
            daemon.end()


@pytest.mark.full
def test_a_connection_wakes_a_private_service_and_may_close_its_half_through_a_tunnel(cluster):
    leader = cluster(2)[1]
    scaling = {"min_replicas": 0, "max_replicas": 1, "scale_down_after_seconds": 1}
    leader.submit([sys.executable, "-c", COUNTER], name="count", private=True, node="n1", **scaling)
    _, env = caller(leader.client(), uses="count", node="n2")
    leader.wait_job("count", lambda status: status["state"] == "idle")
    wait_for(lambda: not leader.runs_on_host())  # a replica that still drains would answer
    address = ("127.0.0.1", int(env["COUNT_PORT"]))
    # This one keeps the service awake. A client that is held and closes without a byte counts as gone.
    with socket.create_connection(address):
        for size in (1, 0, 20_000_000):
            with socket.create_connection(address, timeout=30) as sock:
                sock.sendall(b"x" * size)
                sock.shutdown(socket.SHUT_WR)
                assert sock.makefile("rb").read() == b"%d " % size + b"x" * 500_000
    leader.wait_job("count", lambda status: status["state"] == "idle")


@pytest.mark.full
def test_another_owners_job_loses_a_service_that_is_no_longer_shared(daemon):
    daemon.submit(sh(WEB), name="web", expose=True, shared=True)
    bob = Colleague(daemon, "bob", "submit")
    job, env = caller(bob.client, uses="web")
    port = int(env["WEB_PORT"])
    assert request(port, "GET", "/").status == 200
    wait_for(lambda: "jobs-of-bob" in json.dumps(daemon.call("GET", "/v1/usage/requests")))

    daemon.cli_json("job", "update", "web", "--unset", "shared")
    wait_for(lambda: is_refused(port))
    assert job.status()["used_services"][0]["problem"]["text"] == "web is no longer open to bob"


@pytest.mark.full
def test_a_service_follows_a_route_and_a_model_that_is_served_again(daemon):
    def serve(name):
        daemon.wait_ready(daemon.submit(ENGINE, name=name, model=[f"org/{name}"], env=ENV))

    for name in ("a", "b", "c"):
        serve(name)
    daemon.cli_json("route", "set", "chat", "a")
    port, key = model_access(caller(daemon.client(), uses=["chat", "c"])[1])
    assert listed(port, key) == ["c", "chat", "org/c"]
    assert (ask(port, key, "chat").json["model"], ask(port, key, "org/b").status) == ("org/a", 403)
    daemon.cli_json("route", "set", "chat", "b")
    wait_for(lambda: ask(port, key, "chat").json.get("model") == "org/b")

    assert daemon.cli("route", "remove", "chat").returncode == 0
    daemon.cancel("c")
    daemon.wait_ended("c")
    wait_for(lambda: listed(port, key) == [])
    assert ask(port, key, "org/a").status == 403
    serve("c")
    wait_for(lambda: ask(port, key, "c").status == 200)


@pytest.mark.full
def test_a_private_service_stays_private_through_a_failed_update_and_owners_share_its_name(daemon):
    daemon.wait_ready(daemon.submit(sh(WEB), name="db", private=True))
    assert daemon.cli("job", "update", "db", "--unset", "private", "--", "false").returncode == 1
    daemon.wait_job("db", lambda status: not status["rollout"])
    assert daemon.call("GET", "/v1/jobs/db/spec")["private"] is True
    bob = Colleague(daemon, "bob", "submit")
    bob.client.submit(gl.service(sh(f"echo bob > index.html; {WEB}"), name="db", private=True))
    _, env = caller(bob.client, uses="db")
    assert request(int(env["DB_PORT"]), "GET", "/").body == b"bob\n"


def test_a_worker_that_is_scaled_down_keeps_its_services_until_it_has_finished(daemon, tmp_path):
    daemon.wait_ready(daemon.submit(sh(WEB), name="web", private=True))
    daemon.wait_ready(daemon.submit(ENGINE, name="chat", model=["org/chat"], env=ENV))
    finished = tmp_path / "finished"
    task = f"trap 'echo TERM' TERM; env; echo END; until [ -e {finished} ]; do sleep 0.1; done"
    options = {"port": False, "uses": ["web", "chat"], "stop_grace_seconds": 1800}
    daemon.submit(sh(task), name="worker", **options)
    try:
        wait_for(lambda: "END" in daemon.output("worker"))
        env = dict(line.partition("=")[::2] for line in daemon.output("worker"))
        daemon.call("POST", "/v1/jobs/worker/scale", {"replicas": 0})
        wait_for(lambda: "TERM" in daemon.output("worker"))
        # This returns once the gateway has routes from after the scale-down.
        daemon.cli_json("token", "create", "--role", "invoke")
        assert request(int(env["WEB_PORT"]), "GET", "/").status == 200
        assert ask(*model_access(env), "chat").status == 200
    finally:
        finished.touch()
    wait_for(lambda: refuses(f"127.0.0.1:{env['WEB_PORT']}"))
