"""The image and the manifests on a real Kubernetes. The tests share one installation, and each leaves it healthy."""

import json

import pytest

from tests.kubernetes.installation import MANIFESTS, PODS, SECONDS_MAX, SECRET, Installation, kubernetes  # noqa: F401
from tests.platforms.conftest import executable  # noqa: F401

pytestmark = pytest.mark.full

# Serves its node's name and GPU. It records its stop signal on the volume.
SERVER = """
echo $GPULAYER_NODE $CUDA_VISIBLE_DEVICES > index.html
trap 'sleep 1; touch $HOME/stopped; exit' USR1
httpd -f -p $HOST:$PORT & wait
"""


@pytest.fixture(scope="module")
def installed(kubernetes):  # noqa: F811
    installed = Installation(kubernetes).install("test")
    options = ("--name=web", "--gpus=1", "--expose", "--public", "--stop-signal=USR1", "--detach")
    installed.exec("gpulayer-0", "gpulayer", "submit", "--service", *options, "--", "sh", "-c", SERVER)
    return installed


def test_three_pods_form_one_cluster_and_offer_their_gpus_and_limits(installed):
    installed.wait_for(lambda: installed.query("gpulayer-2", "cluster", "status")["voters"] == PODS)
    for node in installed.query("gpulayer-1", "node", "list"):
        assert [device["uuid"] for device in node["devices"]] == [installed.gpus[node["name"]].gpus[0].uuid]
        assert node["memory_mib"] == 2048
    shown = installed.describe() + installed.exec("gpulayer-0", "ps") + installed.exec("gpulayer-0", "env")
    assert "daemon.ready" in shown
    assert SECRET not in shown


def test_a_service_is_requested_from_the_other_pods(installed):
    host, gpu = installed.wait_for_service("gpulayer-0")
    assert gpu == installed.gpus[host].gpus[0].uuid
    for pod in set(PODS) - {host}:
        endpoint = installed.exec(pod, "gpulayer", "job", "endpoints", "web", "--wait=1m").strip()
        assert installed.exec(pod, "wget", "-q", "-O-", f"http://{endpoint}/").split() == [host, gpu]
        assert installed.wait_for_service(pod) == [host, gpu]


def test_orphans_are_reaped(installed):
    orphan = installed.exec("gpulayer-0", "sh", "-c", "sleep 1 >/dev/null 2>&1 & echo $!").strip()
    installed.wait_for(lambda: orphan not in installed.exec("gpulayer-0", "ls", "/proc").split())


def test_a_user_logs_in_through_a_port_forward(installed, kubernetes, executable):  # noqa: F811
    token = installed.exec("gpulayer-0", "gpulayer", "token", "create", "--role", "admin")
    fingerprint = installed.query("gpulayer-0", "cluster", "status")["authority"]
    forward = kubernetes.spawn("kubectl", "port-forward", "service/gpulayer-api", "7450")
    assert forward.stdout.readline().startswith(b"Forwarding")
    kubernetes.run(executable, "login", "127.0.0.1", "--fingerprint", fingerprint, "--token-file", "-", input=token)
    assert [job["name"] for job in json.loads(kubernetes.run(executable, "job", "list", "--json"))] == ["web"]


def test_a_deleted_pod_stops_its_replica_gracefully_and_returns_as_the_same_node(installed):
    nodes, (host, _) = installed.wait_for_cluster(), installed.wait_for_service("gpulayer-0")
    address = installed.addresses()[host]
    installed.kubectl("delete", "pod", host)
    assert installed.wait_for_cluster() == nodes
    assert installed.addresses()[host] != address
    assert "stopped" in installed.exec(host, "ls", "/var/lib/gpulayer").split()
    assert installed.wait_for_service(min(set(PODS) - {host}))


def test_all_pods_return_with_new_addresses_and_other_gpus(installed):
    nodes, addresses = installed.wait_for_cluster(), installed.addresses()
    installed.assign_gpus(*PODS)
    installed.kubectl("delete", "pods", "--all")
    assert installed.wait_for_cluster() == nodes
    assert set(installed.addresses().values()).isdisjoint(addresses.values())
    host, gpu = installed.wait_for_service("gpulayer-0")
    assert gpu == installed.gpus[host].gpus[0].uuid
    installed.wait_for(lambda: all(len(node["devices"]) == 1 for node in installed.query(host, "node", "list")))


def test_a_service_recovers_after_its_daemon_is_killed(installed):
    nodes, (host, _) = installed.wait_for_cluster(), installed.wait_for_service("gpulayer-0")
    installed.exec(host, "sh", "-c", "kill -9 $(cat $GPULAYER_DATA_DIR/lock)", check=False)
    (status,) = installed.wait_for(
        lambda: [
            each
            for each in installed.kubernetes.get("pod", host)["status"]["containerStatuses"]
            if each["restartCount"]
        ]
    )
    assert status["lastState"]["terminated"]["exitCode"] == 128 + 9
    assert installed.wait_for_cluster() == nodes
    assert installed.wait_for_service(host)


def test_a_pod_becomes_ready_without_quorum(installed):
    nodes = installed.wait_for_cluster()
    installed.kubectl("scale", "statefulset/gpulayer", "--replicas=1")
    installed.kubectl("delete", "pods", "--all")
    installed.wait_for_cluster(PODS[:1])
    installed.kubectl("scale", "statefulset/gpulayer", "--replicas=3")
    assert installed.wait_for_cluster() == nodes


def test_a_changed_configuration_is_rolled_out(installed, kubernetes):  # noqa: F811
    nodes, overlay = installed.wait_for_cluster(), kubernetes.directory / "overlay"
    (overlay / "gpulayer.toml").write_text((MANIFESTS / "gpulayer.toml").read_text() + '[labels]\nzone = "a"\n')
    with open(overlay / "kustomization.yaml", "a") as file:
        file.write("configMapGenerator: [{name: gpulayer, behavior: replace, files: [gpulayer.toml]}]\n")
    installed.kubectl("apply", "-k", overlay)
    installed.kubectl("rollout", "status", "statefulset/gpulayer", f"--timeout={SECONDS_MAX}s")
    assert installed.wait_for_cluster() == nodes
    installed.wait_for(lambda: all(node["labels"] for node in installed.query("gpulayer-0", "node", "list")))
    installed.wait_for(lambda: kubernetes.get("poddisruptionbudget/gpulayer")["status"]["disruptionsAllowed"] == 1)
    assert installed.wait_for_service("gpulayer-0")


def test_scaling_adds_and_removes_a_node(installed):
    nodes = installed.wait_for_cluster()
    installed.kubectl("scale", "statefulset/gpulayer", "--replicas=4")
    assert nodes.items() < installed.wait_for_cluster([*PODS, "gpulayer-3"]).items()
    installed.exec("gpulayer-0", "gpulayer", "node", "drain", "gpulayer-3", "--wait")
    installed.kubectl("scale", "statefulset/gpulayer", "--replicas=3")
    installed.kubectl("delete", "persistentvolumeclaim", "data-gpulayer-3")
    installed.wait_for(lambda: installed.query("gpulayer-0", "node", "remove", "gpulayer-3"))
    assert installed.query("gpulayer-0", "cluster", "status")["nodes"] == 3


def test_the_first_pod_joins_the_same_cluster_after_losing_its_volume(installed):
    nodes, cluster = installed.wait_for_cluster(), installed.query("gpulayer-0", "cluster", "status")["cluster_id"]
    installed.kubectl("delete", "persistentvolumeclaim/data-gpulayer-0", "pod/gpulayer-0")
    assert installed.wait_for_cluster()["gpulayer-0"] != nodes["gpulayer-0"]
    assert installed.query("gpulayer-0", "cluster", "status")["cluster_id"] == cluster
    assert installed.wait_for_service("gpulayer-0")
