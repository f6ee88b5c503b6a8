"""Commands that take several requests work behind a balancer that sends each request to another node."""

import http.client
import itertools
import os
import threading
from contextlib import closing, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from tests.integration.daemon import SECONDS_MAX


class Balancer(ThreadingHTTPServer):
    def __init__(self, nodes):
        super().__init__(("127.0.0.1", 0), Relay)
        self.nodes = nodes
        self.turns = itertools.cycle(nodes)
        self.before_request = lambda node, path: None
        self.loses_response = lambda path: False
        self._token = nodes[0].call("POST", "/v1/tokens", {"role": "submit"})["token"]

    def cli(self, *arguments):
        env = {"GPULAYER_URL": f"http://127.0.0.1:{self.server_port}", "GPULAYER_TOKEN": self._token}
        done = self.nodes[0].cli(*map(str, arguments), env=env)
        assert done.returncode == 0, done.stderr
        return done.stdout


class Relay(BaseHTTPRequestHandler):
    def relay(self):
        node = next(each for each in self.server.turns if each.is_running)
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        with closing(http.client.HTTPConnection(node.url.removeprefix("http://"), timeout=SECONDS_MAX)) as upstream:
            self.server.before_request(node, self.path)
            try:
                upstream.request(self.command, self.path, body, dict(self.headers) | {"Connection": "close"})
                data = upstream.sock.recv(65536)
            except OSError:
                data = b""
            if not data or self.server.loses_response(self.path):
                self.send_error(502)
                return
            with suppress(OSError):
                while data:
                    self.wfile.write(data)
                    data = upstream.sock.recv(65536)

    do_GET = do_POST = relay


@pytest.fixture
def make_balancer(cluster):
    made = []

    def make(count):
        hosts = cluster(count)
        made.append(Balancer([hosts[number] for number in range(count)]))
        threading.Thread(target=made[0].serve_forever, args=(0.01,), daemon=True).start()
        return made[0]

    yield make
    for balancer in made:
        balancer.shutdown()
        balancer.server_close()


@pytest.fixture
def files(tmp_path):
    (directory := tmp_path / "files").mkdir()
    (directory / "text").write_text("shipped")
    for name in ("first", "second"):  # a node on this host would copy one larger file by itself
        (directory / name).write_bytes(os.urandom(8 * 2**20))
    return directory


@pytest.mark.parametrize("option", ["--bundle", "--weights"])
def test_each_part_of_an_upload_is_sent_once(make_balancer, files, option):
    balancer = make_balancer(2)
    paths = []
    balancer.before_request = lambda node, path: paths.append(path)
    balancer.cli("submit", "--name", "job", option, files, "--", "echo", "ran")
    parts = [path for path in paths if path.startswith(("/v1/chunks/", "/v1/weight-uploads/"))]
    assert len(parts) == len(set(parts)) > 16
    assert "ran" in balancer.cli("job", "logs", "--follow", "job")


@pytest.mark.full
@pytest.mark.parametrize("option", ["--bundle", "--weights"])
def test_an_upload_starts_again_when_its_node_dies(make_balancer, files, option):
    balancer = make_balancer(3)
    asked = []
    lock = threading.Lock()

    def kill_first_node(node, path):
        with lock:
            if path.startswith(("/v1/bundles", "/v1/chunks", "/v1/weight-uploads")):
                asked.append(node)
                if len(asked) > 8 and node is asked[0] and node.is_running:
                    node.kill9()

    balancer.before_request = kill_first_node
    balancer.cli("submit", "--name", "job", option, files, "--", "echo", "ran")
    assert not asked[0].is_running
    assert "ran" in balancer.cli("job", "logs", "--follow", "job")


@pytest.mark.full
def test_a_submit_whose_response_the_proxy_loses_creates_one_job(make_balancer):
    balancer = make_balancer(2)
    submits = itertools.count()
    balancer.loses_response = lambda path: path == "/v1/jobs" and next(submits) < 2
    balancer.cli("submit", "--", "true")
    assert next(submits) >= 3
    assert len(balancer.nodes[0].cli_json("job", "list", "--all")) == 1
