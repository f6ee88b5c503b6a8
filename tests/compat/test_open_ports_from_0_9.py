"""0.9.0 left the ports of models open. An upgrade closes those that a node can filter, and stops nothing."""

from functools import partial

import pytest

from gpulayer.model.state.features import SUPPORTED_LEVEL
from tests.hosts.hosts import Cluster
from tests.hosts.ordinary import answers, without_root  # noqa: F401
from tests.integration.daemon import GPULAYER, wait_for
from tests.integration.programs import sh
from tests.integration.traffic import SERVER

pytestmark = [pytest.mark.root, pytest.mark.parametrize("version", ["0.9.0"])]
ON_HOST = sh("test -e index.html || echo hello > index.html; exec busybox httpd -f -p $HOST:$PORT")


@pytest.fixture
def lab(release, without_root, tmp_path):  # noqa: F811
    """n1 runs as root, and n2 and n3 do not. n4 is a client's machine."""
    cluster = Cluster(tmp_path, 4)

    def install(node, command):
        node.command = node.host.inside(*(() if node is cluster[1] else without_root), *command)

    for node in cluster.nodes:
        install(node, release.command)
        node.env["GPULAYER_GATEWAY_PORT"] = "7452"
    cluster.install = install
    try:
        yield cluster
    finally:
        cluster.close()


def is_open(lab, name):
    return answers(lab[4], f"http://{lab[1].wait_ready(name)[0]}/")


def hints(lab):
    return {each["job"]: each["hint"] for each in lab[1].status()["problems"] if each["code"] == "open_port"}


def wait_for_level(lab):
    wait_for(lambda: lab[1].call("GET", "/v1/cluster")["feature_level"] == SUPPORTED_LEVEL)


def test_an_upgraded_cluster_closes_what_it_can_filter_and_restarts_nothing(lab):
    nodes = lab.start(2).running()
    for node in nodes:
        lab[1].submit(SERVER, name=f"on-{node.name}", model=[f"m-{node.name}"], node=node.name)
    assert is_open(lab, "on-n1")
    assert is_open(lab, "on-n2")
    pids = [lab[1].replica(name)["pid"] for name in ("on-n1", "on-n2")]

    for node in reversed(nodes):
        assert node.stop() == 0
        lab.install(node, GPULAYER)
    lab.mend()
    wait_for_level(lab)
    wait_for(lambda: not is_open(lab, "on-n1"))
    assert [lab[1].replica(name)["pid"] for name in ("on-n1", "on-n2")] == pids
    assert is_open(lab, "on-n2")
    wait_for(lambda: hints(lab).keys() == {"on-n2"}, what=partial(hints, lab))

    advised = hints(lab)["on-n2"].partition("run gpulayer ")[2].partition(",")[0]
    lab[1].cli_json(*advised.split(), "--min-healthy", "0")
    assert lab[1].wait_ready("on-n2")[0].startswith("127.0.0.1:")
    wait_for(lambda: not hints(lab))


@pytest.mark.full
def test_a_revision_from_before_the_upgrade_keeps_its_host(lab):
    first, *others = lab.start(3).running()
    deaf = sh("test -e index.html || echo hello > index.html; exec busybox httpd -f -p 0.0.0.0:$PORT")
    first.submit(deaf, name="deaf", expose=True, exclude_node=["n1"])
    first.submit(ON_HOST, name="web", expose=True, exclude_node=["n1"])
    first.submit([*ON_HOST, "jupyter lab"], name="lab", expose=True, exclude_node=["n1"])
    names = {"deaf", "web", "lab"}

    def assert_all_open():
        for name in names:
            wait_for(partial(is_open, lab, name), what=partial(first.call, "GET", f"/v1/jobs/{name}"))
        wait_for(lambda: hints(lab).keys() == names, what=partial(hints, lab))

    def update(*arguments):
        return first.cli("job", *arguments, "--min-healthy", "0").returncode

    assert_all_open()
    first.stop()
    lab.install(first, GPULAYER)
    for node in others:  # like a replaced pod, it loses every process
        node.host.power_off()
        node.process.wait()
        lab.install(node, GPULAYER)
    lab.mend()
    wait_for_level(lab)
    assert_all_open()

    for name in names:
        first.cli_json("job", "restart", name)
        assert update("update", name, "--priority", "60") == 0
    assert_all_open()
    for node in others:
        first.cli_json("node", "drain", node.name, "--wait")
        first.cli_json("node", "uncordon", node.name)
    assert_all_open()
    for replicas in "01":
        for name in names:
            first.cli_json("job", "scale", name, replicas)
    assert_all_open()

    assert update("update", "deaf", "--renew") == 1
    assert update("update", "lab", "--renew") == 5
    assert update("update", "web", "--env", "A=1") == 0
    assert first.wait_ready("web")[0].startswith("127.0.0.1:")
    assert update("rollback", "web") == 0
    wait_for(lambda: first.call("GET", "/v1/jobs/deaf")["rollout"] is None)
    for replicas in "01":
        first.cli_json("job", "scale", "deaf", replicas)
    assert_all_open()
