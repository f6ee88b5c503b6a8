"""A daemon without a packet filter closes what listens on $HOST, and names every other port."""

import subprocess

import pytest

from tests.hosts.hosts import Cluster, Node
from tests.hosts.network import missing
from tests.integration.daemon import GPULAYER, wait_for

pytestmark = pytest.mark.root


@pytest.fixture(scope="module")
def without_root():
    """All daemons share one user namespace, or the next daemon could not inspect the replicas of the last."""
    if reason := missing():
        pytest.skip(reason)
    command = "unshare", "--map-user=65534", "--map-group=65534", "sh", "-c", "echo; exec sleep infinity"
    with subprocess.Popen(command, stdout=subprocess.PIPE) as holder:
        holder.stdout.readline()
        yield "nsenter", "--user", f"--target={holder.pid}", "--preserve-credentials", *GPULAYER
        holder.kill()


@pytest.fixture(scope="module")
def nodes(tmp_path_factory, without_root):
    cluster = Cluster(tmp_path_factory.mktemp("hosts"), 2)
    cluster.nodes = [Node(each.host, each.home, command=each.host.inside(*without_root)) for each in cluster.nodes]
    try:
        cluster.start()[1].cli_json("policy", "set", "--gateway-only", "--close-exposed")
        yield cluster.nodes
    finally:
        cluster.close()


def submit(nodes, name, address, *options):
    near, far = nodes
    server = f"echo hello > index.html; exec busybox httpd -f -p {address}:$PORT"
    done = near.cli("submit", "--service", "--name", name, "--node", far.name, *options, "--", "sh", "-c", server)
    assert done.returncode == 0, done.stderr
    return done.stderr


def answers(node, url, key=""):
    curl = node.host.inside("curl", "-sk", "--noproxy", "*", "-m", "5", "-H", f"Authorization: Bearer {key}", url)
    return subprocess.run(curl, capture_output=True, check=False).stdout == b"hello\n"


def own_port(nodes, name):
    near, far = nodes
    return f"{far.address}:{near.wait_ready(name)[0].rpartition(':')[2]}"


def wait_for_gateways(nodes, name):
    key = nodes[0].cli_json("token", "create", "--role", "invoke", "--job", name)["token"]
    urls = {node: node.cli_json("job", "url", name)["url"] for node in nodes}
    wait_for(lambda: all(answers(node, url, key) for node, url in urls.items()))


@pytest.mark.parametrize(
    ("name", "address", "options", "is_open"),
    [
        ("private", "$HOST", "--expose --private", False),
        ("fixed", "{}", "--model fixed", True),
        pytest.param("model", "$HOST", "--model smol", False, marks=pytest.mark.full),
        pytest.param("wildcard", "0.0.0.0", "--expose", True, marks=pytest.mark.full),
    ],
)
def test_a_service_works_on_any_address_and_is_named_if_that_is_open(nodes, name, address, options, is_open):
    near, far = nodes
    printed = submit(nodes, name, address.format(far.address), "--check", "/", *options.split())
    port = own_port(nodes, name)
    assert answers(near, f"http://{port}") == is_open
    assert "requests to the gateway need a key" in printed
    assert (f"open to other machines at {port}" in printed) == is_open
    assert (port in far.cli("doctor").stdout) == is_open
    assert [each["severity"] for each in far.status()["problems"] if each["job"] == name] == ["warning"] * is_open
    wait_for_gateways(nodes, name)


@pytest.mark.full
@pytest.mark.parametrize(("name", "address"), [("here", "$HOST"), ("there", "{}")])
def test_the_next_daemon_finds_where_a_service_listens(nodes, name, address):
    near, far = nodes
    submit(nodes, name, address.format(far.address), "--expose", "--check", "/", "--check-interval", "1s")
    before = near.wait_ready(name)
    far.stop()
    far.up()
    far.wait_until_ready()
    wait_for(lambda: [each["endpoint"] for each in far.endpoints(name)] == before)
    wait_for_gateways(nodes, name)
    assert near.replica(name)["restarts"] == 0


@pytest.mark.full
def test_a_service_that_is_no_longer_exposed_gets_its_endpoint_back(nodes):
    near, _ = nodes
    submit(nodes, "web", "$HOST", "--expose")
    assert "gpulayer job update web --renew" in near.cli("job", "update", "web", "--unset", "expose").stderr
    near.cli_json("job", "update", "web", "--renew", "--min-healthy", "0")
    assert answers(near, f"http://{own_port(nodes, 'web')}")


def test_no_promise_is_made_about_a_command_that_does_not_listen_yet(nodes):
    printed = submit(nodes, "later", "0.0.0.0", "--model", "later", "--gpus", "99", "--detach")
    assert "requests need a key" not in printed + (status := nodes[0].cli("job", "status", "later").stdout)
    assert "requests to the gateway need a key" in status
