"""n1 runs as root and filters ports. n2 does not."""

import pytest

from tests.hosts.hosts import Cluster
from tests.hosts.ordinary import answers, without_root  # noqa: F401
from tests.integration.daemon import GPULAYER, wait_for

pytestmark = [pytest.mark.root, pytest.mark.full]
ON_ALL = ("--", "sh", "-c", "echo hello > index.html; exec busybox httpd -f -p $PORT")


@pytest.fixture(scope="module")
def nodes(tmp_path_factory, without_root):  # noqa: F811
    cluster = Cluster(tmp_path_factory.mktemp("hosts"), 2)
    cluster[2].command = cluster[2].host.inside(*without_root, *GPULAYER)
    try:
        yield cluster.start().nodes
    finally:
        cluster.close()


def test_a_server_on_all_addresses_waits_for_a_node_with_a_filter(nodes):
    root, _ = nodes
    root.cli_json("node", "cordon", "n1")
    assert root.cli("submit", "--service", "--name", "web", "--expose", "--detach", *ON_ALL).returncode == 0
    root.wait_job("web", lambda job: "port-filter" in str(job["reason"]))
    root.cli_json("node", "uncordon", "n1")
    root.wait_ready("web")
    assert (root.replica("web")["node"], root.replica("web")["attempt"]) == ("n1", 2)


def test_a_port_closes_without_a_warning_and_opens_again(nodes):
    root, other = nodes
    assert root.cli("submit", "--service", "--name", "app", "--node", "n1", *ON_ALL).returncode == 0
    url = f"http://{root.wait_ready('app')[0]}/"
    assert "warning" not in root.cli("job", "update", "app", "--expose").stderr
    wait_for(lambda: not answers(other, url))
    root.cli_json("job", "update", "app", "--unset", "expose")
    wait_for(lambda: answers(other, url))
