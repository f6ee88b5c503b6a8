"""0.6.0 left the port of `submit --model` open. An upgrade must not cut off the programs that use it."""

import subprocess

import pytest

from tests.hosts.hosts import Cluster
from tests.hosts.network import missing
from tests.integration.daemon import GPULAYER, wait_for

pytestmark = [pytest.mark.full, pytest.mark.root, pytest.mark.parametrize("version", ["0.6.0"])]
SERVER = "echo hello > index.html; exec busybox httpd -f -p $HOST:$PORT"


@pytest.fixture
def cluster(release, tmp_path):
    if reason := missing():
        pytest.skip(reason)
    made = Cluster(tmp_path, 2)
    for node in made.nodes:
        node.command = node.host.inside(*release.command)
    try:
        yield made.start()
    finally:
        made.close()


def test_a_model_stays_open_and_is_named_until_its_next_update(cluster):
    near, far = cluster.nodes

    def is_open():
        curl = near.host.inside("curl", "-sf", "--noproxy", "*", "-m", "5", near.wait_ready("llm")[0])
        return subprocess.run(curl, capture_output=True, check=False).returncode == 0

    def hints():
        return [each["hint"] for each in near.status()["problems"] if each["code"] == "open_port"]

    def upgrade(node):
        node.kill9()  # an orderly stop could lend its vote to the old node
        node.command = node.host.inside(*GPULAYER)
        cluster.mend()

    near.cli_json("policy", "set", "--gateway-only")
    service = "submit", "--service", "--name", "llm", "--model", "smol", "--node", far.name
    assert near.cli(*service, "--", "sh", "-c", SERVER).returncode == 0

    upgrade(near)
    assert "upgrade" in wait_for(hints)[0]
    assert far.name in near.cli("policy", "set", "--close-exposed").stderr
    near.cli_json("job", "update", "llm", "--renew", "--min-healthy", "0")
    assert is_open()

    upgrade(far)
    wait_for(lambda: hints() == ["restart it with gpulayer job update llm --renew"], what=hints)
    near.cli_json("job", "restart", "llm")
    near.wait_replica("llm", lambda replica: replica["run"] == 2)
    assert is_open()

    near.cli_json("job", "update", "llm", "--renew", "--min-healthy", "0")
    assert not is_open()
    wait_for(lambda: not hints())
