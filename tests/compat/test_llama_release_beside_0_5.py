"""A node of 0.5.0 would take a release of llama.cpp for a Python package, so it must never get one."""

import pytest

from tests.compat.release import upgrade
from tests.fakes.hub import gguf
from tests.integration.daemon import wait_for
from tests.integration.local_cluster import Hosts, once_led
from tests.serving.llama_mirror import FOR_CPU

pytestmark = [pytest.mark.full, pytest.mark.parametrize("version", ["0.5.0"])]


def test_a_release_waits_for_the_last_upgrade(release, tmp_path):
    (model := tmp_path / "x.gguf").write_bytes(gguf())
    serve = ("serve", str(model), "--engine", "llama.cpp:release", "--dry-run")
    hosts = Hosts(tmp_path, 2)
    leader, node = hosts.all
    for daemon in hosts.all:
        daemon.command = list(release.command)
        daemon.env["UV_OFFLINE"] = "1"
    try:
        hosts.start()
        leader.kill9()  # an orderly stop could lend its vote to the old node
        upgrade(leader)
        once_led(hosts.status)
        wait_for(lambda: "0.6.0 on every node" in leader.cli(*serve).stderr)
        assert "0.6.0 on every node" in leader.cli("model", "pull", f"env://{FOR_CPU.name}").stderr
        upgrade(node)
        wait_for(lambda: release.cli(leader, *serve).returncode == 0)
    finally:
        hosts.end()
