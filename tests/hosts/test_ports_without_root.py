"""A daemon without a packet filter gives a closed service loopback, and stops one that listens elsewhere."""

import pytest

from tests.hosts.hosts import Cluster, Node
from tests.hosts.ordinary import answers, without_root  # noqa: F401
from tests.integration.daemon import GPULAYER, wait_for

pytestmark = pytest.mark.root
SERVER = "echo hello > index.html; exec busybox httpd -f -p {}:$PORT"


@pytest.fixture(scope="module")
def nodes(tmp_path_factory, without_root):  # noqa: F811
    cluster = Cluster(tmp_path_factory.mktemp("hosts"), 2)
    cluster.nodes = [
        Node(each.host, each.home, command=each.host.inside(*without_root, *GPULAYER)) for each in cluster.nodes
    ]
    try:
        yield cluster.start().nodes
    finally:
        cluster.close()


def try_to_submit(nodes, name, script, *options):
    near, far = nodes
    return near.cli("submit", "--service", "--name", name, "--node", far.name, *options, "--", "sh", "-c", script)


def submit(nodes, name, address, *options):
    done = try_to_submit(nodes, name, SERVER.format(address), *options)
    assert done.returncode == 0, done.stderr
    return done


def is_open(nodes, name):
    near, far = nodes
    return answers(near, f"http://{far.address}:{near.wait_ready(name)[0].rpartition(':')[2]}")


def wait_for_gateways(nodes, name):
    key = nodes[0].cli_json("token", "create", "--role", "invoke", "--job", name)["token"]
    urls = {node: node.cli_json("job", "url", name)["url"] for node in nodes}
    wait_for(lambda: all(answers(node, url, key) for node, url in urls.items()))


def test_a_server_on_all_addresses_is_stopped_and_the_hint_repairs_it(nodes):
    near, far = nodes
    script = "python3 -m http.server $PORT"
    stopped = try_to_submit(nodes, "files", script, "--expose", "--private")
    assert stopped.returncode == 1
    assert "add --bind $HOST after http.server" in stopped.stderr
    assert near.wait_ended("files")["replicas"][0]["restarts"] == 0

    repaired = try_to_submit(nodes, "files", script.replace("server", "server --bind $HOST"), "--expose", "--private")
    assert repaired.returncode == 0, repaired.stderr
    assert not is_open(nodes, "files")
    wait_for_gateways(nodes, "files")
    assert near.status()["problems"] == []

    endpoint = near.wait_ready("files")[0]
    commands = "job status files", "job list", "job endpoints files", f"node status {far.name}"
    printed = repaired.stdout + repaired.stderr + "".join(near.cli(*each.split()).stdout for each in commands)
    assert near.cli_json("job", "url", "files")["url"] in printed
    assert endpoint not in printed
    assert far.cli("job", "endpoints", "files").stdout.split() == [endpoint]


@pytest.mark.full
def test_a_server_on_the_nodes_own_address_is_stopped_too(nodes):
    stopped = try_to_submit(nodes, "fixed", SERVER.format(nodes[1].address), "--model", "fixed")
    assert (stopped.returncode, "listen only on $HOST" in stopped.stderr) == (1, True)


def test_an_update_that_closes_or_opens_a_service_replaces_its_replicas(nodes):
    near, _ = nodes
    printed = submit(nodes, "web", "$HOST").stdout.split()
    assert answers(near, f"http://{printed[-1]}")
    near.cli_json("job", "update", "web", "--expose", "--min-healthy", "0")
    assert not is_open(nodes, "web")
    wait_for_gateways(nodes, "web")
    near.cli_json("job", "update", "web", "--unset", "expose", "--min-healthy", "0")
    assert is_open(nodes, "web")


@pytest.mark.full
@pytest.mark.parametrize("way", ["update", "apply"])
def test_an_update_that_cannot_close_a_service_is_rolled_back(nodes, way, tmp_path):
    near, far = nodes
    (file := tmp_path / "jobs.toml").write_text(
        f'[services.{way}]\nnode = "{far.name}"\ncommand = ["sh", "-c", "{SERVER.format("0.0.0.0")}"]\n'
    )
    near.cli_json("apply", str(file))
    near.wait_ready(way)
    pid = near.replica(way)["pid"]
    file.write_text(file.read_text() + "expose = true\n")
    failed = near.cli("job", "update", way, "--expose") if way == "update" else near.cli("apply", str(file), "--wait")
    assert failed.returncode == 1
    assert "replace 0.0.0.0 with $HOST" in failed.stdout + failed.stderr
    wait_for(lambda: near.call("GET", f"/v1/jobs/{way}")["rollout"] is None)
    assert near.replica(way)["pid"] == pid
    assert is_open(nodes, way)


@pytest.mark.full
@pytest.mark.parametrize("name", ["stateful", "idle"])
def test_a_public_service_that_cannot_be_closed_runs_on_and_is_a_problem(nodes, name):
    near, _ = nodes
    options = (
        ["--stateful"] if name == "stateful" else ["--min-replicas=0", "--max-replicas=1", "--scale-down-after=3s"]
    )
    submit(nodes, name, "0.0.0.0", "--expose", "--public", *options)
    if name == "idle":
        near.wait_job(name, lambda job: job["state"] == "idle" and not job["replicas"])
    near.cli("job", "update", name, "--unset", "public")
    wait_for_gateways(nodes, name)
    assert not near.client().job(name).spec()["public"]
    wait_for(lambda: name in [each["job"] for each in near.status()["problems"] if each["code"] == "open_port"])

    repaired = near.cli("job", "update", name, "--min-healthy", "0", "--", "sh", "-c", SERVER.format("$HOST"))
    assert repaired.returncode == 0, repaired.stderr
    wait_for_gateways(nodes, name)
    assert not is_open(nodes, name)
    near.cancel(name)


@pytest.mark.full
def test_a_service_that_becomes_public_opens_its_own_port(nodes):
    submit(nodes, "opened", "$HOST", "--expose")
    nodes[0].cli_json("job", "update", "opened", "--public", "--min-healthy", "0")
    assert is_open(nodes, "opened")


@pytest.mark.parametrize(
    ("options", "script", "step"),
    [
        ((), "jupyter lab --ip $HOST", "--ServerApp.allow_remote_access=True"),
        (("--nodes", "2"), "./start.sh", "$GPULAYER_ADDRESS"),
    ],
)
def test_what_would_break_on_loopback_is_refused(nodes, options, script, step):
    submit = "submit", "--service", "--dry-run", *options
    refused = nodes[0].cli(*submit, "--expose", "--", "sh", "-c", script)
    assert (refused.returncode, step in refused.stderr, "nftables" in refused.stderr) == (5, True, True)
    assert nodes[0].cli(*submit, "--expose", "--", "sh", "-c", f"{script} {step}").returncode == 0


@pytest.mark.full
def test_the_next_daemon_finds_where_a_service_listens(nodes):
    near, far = nodes
    submit(nodes, "here", "$HOST", "--expose", "--check", "/", "--check-interval", "1s")
    before = near.wait_ready("here")
    far.stop()
    far.up()
    far.wait_until_ready()
    wait_for(lambda: [each["endpoint"] for each in far.endpoints("here")] == before)
    wait_for_gateways(nodes, "here")
    assert near.replica("here")["restarts"] == 0
