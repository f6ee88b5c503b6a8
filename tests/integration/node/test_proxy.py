"""Outside calls through tinyproxy, to a server with a private CA. A network namespace has both on its loopback."""

import ctypes
import json
import os
import shutil
import ssl
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from tests.gateway.harness import make_trust
from tests.integration.daemon import wait_for
from tests.root import require_root

# A forked daemon would be outside the namespace.
pytestmark = [pytest.mark.root, pytest.mark.real_start]

CLONE_NEWNET = 0x40000000
PUBLIC, EXEMPT, PRIVATE = "11.0.0.1", "11.0.1.1", "10.0.0.1"
# For a process of its own, because trio's cached threads keep the namespace in which they were started.
IMPORTS = """
import pathlib, trio
from gpulayer.model.trees.weights import parse_reference
from gpulayer.runtime.weights.environments import install
from gpulayer.runtime.weights.hub import Hub
"""


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        url = f"https://{self.headers['Host']}"
        keys = "issuer", "authorization_endpoint", "token_endpoint", "jwks_uri"
        self.answer("application/json", json.dumps(dict.fromkeys(keys, url)))

    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.answer("text/event-stream", 'data: {"choices": [{"delta": {"content": "hello"}}]}\n\ndata: [DONE]\n\n')

    def answer(self, kind, body):
        self.server.callers.append(self.client_address[0])
        self.send_response(200)
        self.send_header("Content-Type", kind)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body.encode())


class Company:
    PROXY_ADDRESS = "10.0.0.2"

    def __init__(self, authority):
        self.callers = []
        proxy = "http://me:hunter2@127.0.0.1:3128"
        self.env = {"HTTPS_PROXY": proxy, "http_proxy": proxy, "NO_PROXY": "11.0.1.0/24", "SSL_CERT_FILE": authority}

    def start(self, make_daemon, **more):
        lines = [f'{name} = "{value}"\n' for name, value in (self.env | more).items()]
        node = make_daemon(config="[env]\n" + "".join(lines))
        node.start()
        assert os.path.samefile(f"/proc/{node.process.pid}/ns/net", "/proc/thread-self/ns/net")
        return node

    def ways(self):
        """Return how the requests since the last call have arrived."""
        found = {"proxy" if each == self.PROXY_ADDRESS else "direct" for each in self.callers}
        self.callers.clear()
        return found


@pytest.fixture
def namespace():
    require_root()
    libc = ctypes.CDLL(None)
    with open("/proc/thread-self/ns/net") as original:
        if not shutil.which("tinyproxy") or libc.unshare(CLONE_NEWNET):
            pytest.skip("needs network namespaces and tinyproxy (package tinyproxy-bin)")
        try:
            subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
            for address in (PUBLIC, EXEMPT, PRIVATE, Company.PROXY_ADDRESS):
                subprocess.run(["ip", "address", "add", f"{address}/32", "dev", "lo"], check=True)
            yield
        finally:
            assert libc.setns(original.fileno(), CLONE_NEWNET) == 0


@pytest.fixture
def company(namespace, tmp_path):
    certificate, key, authority = make_trust(tmp_path, names=(PUBLIC, EXEMPT, PRIVATE))
    made = Company(authority)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    plain, secure = (ThreadingHTTPServer(("", port), Handler) for port in (80, 443))
    secure.socket = context.wrap_socket(secure.socket, server_side=True)
    for server in (plain, secure):
        server.callers = made.callers
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
    settings = tmp_path / "tinyproxy.conf"
    settings.write_text(f"Port 3128\nBind {made.PROXY_ADDRESS}\nBasicAuth me hunter2\nConnectPort 443\n")
    with subprocess.Popen(["tinyproxy", "-d", "-c", settings], stdout=subprocess.DEVNULL) as proxy:
        try:
            wait_for(lambda: b":3128" in subprocess.check_output(["ss", "-ltn"]))
            yield made
        finally:
            proxy.kill()
            for server in (plain, secure):
                server.shutdown()
                server.server_close()


def chat_with(node, name, url, env=None):
    def is_served():
        allowance = node.client().allowance()
        return allowance["base_url"] and name in [each["name"] for each in allowance["models"]]

    done = node.cli("route", "set", name, url, "--model", "theirs")
    assert done.returncode == 0, done.stderr
    wait_for(is_served)
    done = node.cli("chat", name, stdin="hi\n", env=env)
    return done.stdout + done.stderr


def test_a_url_target_uses_the_nodes_proxy_and_ca(company, make_daemon):
    node = company.start(make_daemon)
    assert "hello" in chat_with(node, "public", f"https://{PUBLIC}/v1")
    assert company.ways() == {"proxy"}


@pytest.mark.full
def test_url_targets_that_are_private_exempt_plain_or_refused(company, make_daemon):
    node = company.start(make_daemon)
    ways = {f"https://{PRIVATE}": "direct", f"https://{EXEMPT}": "direct", f"http://{PUBLIC}": "proxy"}
    for number, (url, way) in enumerate(ways.items()):
        assert "hello" in chat_with(node, f"route{number}", url)
        assert company.ways() == {way}
    refusal = chat_with(node, "refused", f"https://{PUBLIC}:444")
    assert "status 403" in refusal
    assert "hunter2" not in refusal + node.log_tail(2000)


@pytest.mark.full
@pytest.mark.parametrize(("address", "way"), [(PUBLIC, "proxy"), (PRIVATE, "direct")])
def test_the_hub_and_uv_follow_the_same_rule(company, tmp_path, address, way):
    env = {"PATH": os.environ["PATH"], "HOME": str(tmp_path), **company.env}
    env |= dict.fromkeys(("HF_ENDPOINT", "UV_DEFAULT_INDEX", "UV_PYTHON_INSTALL_MIRROR"), f"https://{address}")
    # The server is neither a hub nor an index, so each fails after its first request.
    for call in (
        f"trio.run(Hub({env}).list, parse_reference('hf://org/model'), '')",
        f"trio.run(install, 'vllm', pathlib.Path('{tmp_path}/engine'), {env}, int)",
    ):
        subprocess.run([sys.executable, "-c", IMPORTS + call], timeout=60)
        assert company.ways() == {way}


@pytest.mark.full
def test_chat_reaches_a_public_url_through_the_proxy(company, make_daemon):
    node = make_daemon(config=f'[gateway]\npublic_url = "https://{PUBLIC}"\n')
    node.start()
    assert "hello" in chat_with(node, "chat", f"https://{PRIVATE}", company.env)
    assert company.ways() == {"proxy"}


@pytest.mark.full
def test_notifications_use_the_nodes_proxy_and_ca(company, make_daemon):
    node = company.start(make_daemon)
    for address, way in ((PUBLIC, "proxy"), (PRIVATE, "direct")):
        node.client().set_secret("URL", f"https://{address}/hook")
        assert node.cli("notification", "set", "ops", "--webhook-secret", "URL", "--format", "slack").returncode == 0
        done = node.cli("notification", "test", "ops")
        assert (done.returncode, company.ways()) == (0, {way}), done.stderr


@pytest.mark.full
def test_sign_in_uses_the_nodes_proxy_and_ca(company, make_daemon):
    node = company.start(make_daemon)
    options = "--issuer", f"https://{PUBLIC}", "--client-id", "gpulayer", "--allow", "user=group:research"
    done = node.cli("cluster", "sign-in", *options)
    assert (done.returncode, company.ways()) == (0, {"proxy"}), done.stderr
