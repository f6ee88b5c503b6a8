"""An upgrade replaces every pod, and so every replica. No pod can filter a port."""

import pytest

from gpulayer.model.state.features import SUPPORTED_LEVEL
from tests.fleet.conftest import released  # noqa: F401
from tests.kubernetes.installation import PODS, SECONDS_MAX, Installation, kubernetes  # noqa: F401
from tests.platforms.conftest import executable  # noqa: F401

pytestmark = pytest.mark.full


def server(host):
    return "sh", "-c", f"echo hello > index.html; exec httpd -f -p {host}:$PORT"


def test_services_that_0_9_left_open_survive_replaced_pods_and_can_then_be_closed(kubernetes, released):  # noqa: F811
    kubernetes.build_image(released, "released")
    installed = Installation(kubernetes).install("released")

    def gpulayer(*arguments):
        return installed.exec("gpulayer-0", "gpulayer", *arguments)

    def get(url, *options):
        return installed.exec("gpulayer-0", "timeout", "5", "wget", "-q", "-O-", *options, url, check=False)

    def answers_at_gateway(name):
        return get(f"http://gpulayer-gateway:7452/s/{name}/", "--header", f"X-Api-Key: {key}") == "hello\n"

    def open_services():
        problems = installed.query("gpulayer-0", "status")["problems"]
        return {each["job"] for each in problems if each["code"] == "open_port"}

    for name, host in (("web", "$HOST"), ("deaf", "0.0.0.0")):
        gpulayer("submit", "--service", "--name", name, "--model", name, "--detach", "--", *server(host))
    key = gpulayer("token", "create", "--role", "invoke").strip()
    installed.wait_for(lambda: answers_at_gateway("web") and answers_at_gateway("deaf"))

    installed.apply_overlay("test")
    installed.kubectl("rollout", "status", "statefulset/gpulayer", f"--timeout={2 * SECONDS_MAX}s")
    installed.wait_for_cluster()
    installed.wait_for(lambda: installed.query("gpulayer-0", "cluster", "status")["feature_level"] == SUPPORTED_LEVEL)
    installed.kubectl("delete", "pods", "--all")
    installed.wait_for_cluster()
    installed.wait_for(lambda: answers_at_gateway("web") and answers_at_gateway("deaf"))
    installed.wait_for(lambda: open_services() == {"web", "deaf"})

    gpulayer("job", "update", "web", "--renew", "--min-healthy", "0")
    gpulayer("job", "update", "deaf", "--min-healthy", "0", "--", *server("$HOST"))
    installed.wait_for(lambda: not open_services())
    for name in ("web", "deaf"):
        installed.wait_for(lambda name=name: answers_at_gateway(name))
        *_, replica = installed.query("gpulayer-0", "job", "status", name)["replicas"]
        port = replica["endpoint"].rpartition(":")[2]
        assert [get(f"http://{installed.addresses()[pod]}:{port}/") for pod in PODS] == [""] * len(PODS)
