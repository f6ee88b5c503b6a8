"""A model from `serve`, seen from another node, from the network, and from a stranger's machine."""

import shutil
import subprocess
import sys

import pytest

import gpulayer as gl
from tests.fakes.hub import chat_model
from tests.hosts.hosts import API_PORT, Cluster
from tests.hosts.network import missing
from tests.integration.daemon import wait_for
from tests.serving.serve_command import chatty_engine

pytestmark = pytest.mark.root
PROMPT = "a confidential question"


@pytest.fixture
def lab(tmp_path):
    if reason := missing() or (not shutil.which("tcpdump") and "needs tcpdump"):
        pytest.skip(reason)
    cluster = Cluster(tmp_path, 3)
    try:
        yield cluster.start(2)
    finally:
        cluster.close()


def accepts(host, address, port):
    program = f"import socket; socket.create_connection(({address!r}, {port}), 5)"
    return subprocess.run(host.inside(sys.executable, "-c", program), capture_output=True).returncode == 0


def serve(near, far, tmp_path, *options):
    (model := tmp_path / "tiny").mkdir()
    for name, content in chat_model().items():
        (model / name).write_bytes(content)
    return near.cli("serve", str(model), *chatty_engine(tmp_path), "--node", far.name, "--gpus", "0", *options)


def chat(node, key):
    done = node.cli("chat", "tiny", PROMPT, env={"GPULAYER_KEY": key})
    assert PROMPT in done.stdout, done.stderr


def captured_during_chat(node, key):
    command = node.host.inside("tcpdump", "-i", "eth0", "-Z", "root", "--immediate-mode", "-U", "-w", "-", "tcp")
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as capture:
        try:
            assert b"listening" in capture.stderr.readline()
            chat(node, key)
        finally:
            capture.terminate()
        return capture.stdout.read()


def test_a_key_is_the_only_way_and_no_prompt_is_in_clear_text(lab, tmp_path):
    near, far, stranger = lab.nodes
    served = serve(near, far, tmp_path)
    assert served.returncode == 0, served.stderr
    key = near.cli_json("token", "create", "--role", "invoke")["token"]
    assert not accepts(stranger.host, far.host.address, near.wait_ready("tiny")[0].rpartition(":")[2])
    refused = pytest.raises(gl.PermissionDenied, match="only through the gateway")
    with refused, gl.Balancer(near.client().job("tiny")) as balancer, balancer.endpoint():
        pass
    captured = captured_during_chat(near, key)
    assert len(captured) > 1000
    assert PROMPT.encode() not in captured
    chat(far, key)

    pid = near.replica("tiny")["pid"]
    far.kill9()
    chat(near, key)
    far.up()
    chat(far.wait_until_ready(), key)
    chat(near, key)
    assert near.replica("tiny")["pid"] == pid


@pytest.mark.full
@pytest.mark.parametrize("fault", ["port", "certificate"])
def test_a_model_answers_although_its_node_cannot_accept_clients(lab, tmp_path, fault):
    near, far, _ = lab.nodes

    def restart(config, *options):
        far.stop()
        far.config_path.write_text(config)
        far.up(*options)
        far.wait_until_ready()

    config = far.config_path.read_text()
    if fault == "port":
        restart(config, "--gateway-port", str(API_PORT))
    else:
        restart(f'{config}\n[gateway]\ntls_cert = "{tmp_path}/missing"\ntls_key = "{tmp_path}/missing"\n')
    assert serve(near, far, tmp_path, "--hold-timeout", "15s").returncode == 0
    key = near.cli_json("token", "create", "--role", "invoke")["token"]
    chat(near, key)
    gateway = near.nodes()[far.name]["gateway"]
    assert gateway["problems"]
    assert not gateway["url"]

    (for_tunnels,) = far.gateway_workers()
    restart(config)
    wait_for(lambda: for_tunnels not in far.gateway_workers())
    chat(near, key)
    chat(far, key)
